{{- /* The rules of admission for a pod or a pod template. The argument is its path in CEL. */}}
{{- define "wrapping-conditions" }}
    - name: has-not-opted-out
      expression: >-
        !({{ . }}.metadata.?labels[?'cw-snapshot/protect'].orValue('').lowerAscii() in ['false', 'off', 'no', '0', 'disabled'])
    - name: has-no-wrapper-of-its-own
      expression: >-
        !{{ . }}.spec.?volumes.orValue([]).exists(v,
          v.name in ['cws', 'cw-snapshot'] || v.?persistentVolumeClaim.claimName.orValue('') == 'cws') &&
        !{{ . }}.spec.containers.exists(c,
          (c.?command.orValue([]) + c.?args.orValue([])).exists(word, word.matches('cw-standby|resume-or-run')))
    - name: is-in-no-foreign-sandbox
      expression: >-
        {{ . }}.spec.?os.name.orValue('') != 'windows' &&
        {{ . }}.spec.?nodeSelector[?'kubernetes.io/os'].orValue('') != 'windows' &&
        !{{ . }}.spec.?hostPID.orValue(false) && {{ . }}.spec.?hostUsers.orValue(true) &&
        {{ . }}.spec.?runtimeClassName.orValue('runc').matches('^(nvidia.*|amd|runc|crun)$')
{{- end }}

{{- define "wrapping-variables" }}
    - name: with_gpus
      expression: >-
        {{ . }}.spec.containers.filter(c, size(c.?resources.?claims.orValue([])) > 0 ||
          c.?resources.?limits.orValue({}).exists(name,
            (name.startsWith('amd.com/gpu') ||
              name.startsWith('nvidia.com/') && !name.matches('hostdev|mlnx|rdma|roce|sriov|net|nic')) &&
            c.resources.limits[name] != '0')).map(c, c.name)
    # Each sign of the training container outweighs all later ones.
    - name: signs
      expression: >-
        {{ . }}.spec.containers.map(c,
          (c.name in variables.with_gpus ? 8e14 : 0.0) +
          (c.name in ['pytorch', 'node', 'trainer', 'train', 'training'] ? 4e14 : 0.0) +
          (c.name == {{ . }}.metadata.?annotations[?'kubectl.kubernetes.io/default-container'].orValue('') ? 2e14 : 0.0) +
          (c.name.matches('proxy|sidecar|exporter|fluent|vault|logger|tensorboard') ? 0.0 : 1e14) +
          quantity(c.?resources.?requests.?memory.orValue('0')).asApproximateFloat())
    - {name: index, expression: "variables.signs.indexOf(variables.signs.max())"}
    - {name: main, expression: "{{ . }}.spec.containers[variables.index]"}
    - name: is_left_alone
      expression: >-
        size(variables.with_gpus) > 1 || variables.main.?tty.orValue(false) || variables.main.?stdin.orValue(false) ||
        variables.main.?resources.?limits[?'amd.com/gpu'].orValue('0') != '0' ||
        has(variables.main.livenessProbe) || has(variables.main.readinessProbe) || has(variables.main.startupProbe)
{{- end }}
