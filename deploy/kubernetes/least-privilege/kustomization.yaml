# Replaces `privileged` with what the agent uses: docs/reference/kubernetes.md. List it under `components`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: DaemonSet, name: agent}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/securityContext
        value:
          seccompProfile: {type: Unconfined}
          appArmorProfile: {type: Unconfined}
          capabilities:
            drop: [ALL]
            add: [SYS_ADMIN, SYS_PTRACE, SYS_CHROOT, SYS_TIME, NET_ADMIN, NET_RAW, KILL, SETUID, SETGID, SETPCAP,
                  DAC_OVERRIDE, CHOWN, FOWNER, SYS_NICE,
                  # Only to give them back to jobs that run as root with the runtime's defaults.
                  AUDIT_WRITE, FSETID, MKNOD, NET_BIND_SERVICE, SETFCAP]
      - op: copy
        from: /spec/template/spec/containers/0/securityContext
        path: /spec/template/spec/containers/1/securityContext
