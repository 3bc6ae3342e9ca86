# Replaces `privileged` with what the agent uses: docs/kubernetes.md. List it under `components`.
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
                  DAC_OVERRIDE, CHOWN, FOWNER]
      - op: copy
        from: /spec/template/spec/containers/0/securityContext
        path: /spec/template/spec/containers/1/securityContext
