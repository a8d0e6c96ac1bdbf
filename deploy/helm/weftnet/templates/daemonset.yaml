{{- include "weftnet.complete" . -}}
{{- $node := concat (list "NET_ADMIN" "NET_RAW" "NET_BIND_SERVICE" "SYS_ADMIN" "SYS_CHROOT" "DAC_OVERRIDE") .Values.extraCapabilities }}
{{- $secret := .Values.encryption.existingSecret | default "weave-passwd" | quote }}
{{- $needsSecret := or .Values.encryption.existingSecret .Values.encryption.password }}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "weave" }}
{{- if .Values.metrics.enabled }}
{{- $annotations = merge $annotations (dict "prometheus.io/scrape" true "prometheus.io/port" .Values.metrics.port) }}
{{- end }}
{{- $init := list "NET_ADMIN" "DAC_OVERRIDE" }}
{{- if .Values.host.loadModules }}{{ $init = append $init "SYS_MODULE" }}{{ end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
  namespace: kube-system
  {{- with .Values.daemonSetAnnotations }}
  annotations:
    {{- include "weftnet.texts" (list .) | nindent 4 }}
  {{- end }}
spec:
  selector:
    matchLabels:
      name: weave-net
  minReadySeconds: 0 # with more, the controller may miss that a pod stands by, and wait for ever
  updateStrategy:
    type: {{ eq .Values.update.strategy "onDelete" | ternary "OnDelete" "RollingUpdate" }}
    {{- if eq .Values.update.strategy "replace" }}
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: {{ include "weftnet.text" .Values.update.maxUnavailable }}
    {{- else }}
    rollingUpdate: # the new pod stands by next to the old one, and takes over when that is stopped
      maxSurge: {{ include "weftnet.text" .Values.update.maxSurge }}
      maxUnavailable: 0
    {{- end }}
  template:
    metadata:
      labels:
        {{- include "weftnet.labels" (list . (dict "app.kubernetes.io/component" "node") .Values.podLabels (dict "name" "weave-net")) | nindent 8 }}
      annotations:
        {{- include "weftnet.texts" (list $annotations .Values.podAnnotations) | nindent 8 }}
    spec:
      serviceAccountName: weave-net
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | quote }}
      terminationGracePeriodSeconds: 60 # a deleted pod waits up to half of it for the next pod
      {{- include "weftnet.placement" . | nindent 6 }}
      initContainers:
      - name: weave-init
        {{- include "weftnet.image" . | nindent 8 }}
        args: [kube-init]
        {{- include "weftnet.environment" . | nindent 8 }}
        terminationMessagePolicy: FallbackToLogsOnError
        {{- include "weftnet.resources" .Values.resources | nindent 8 }}
        {{- include "weftnet.securityContext" (list . $init) | nindent 8 }}
        volumeMounts:
        - {name: cni-bin, mountPath: {{ quote .Values.cni.binDir }}}
        - {name: sysctl-net, mountPath: /host/proc/sys/net}
        {{- if .Values.host.loadModules }}
        - {name: lib-modules, mountPath: /lib/modules, readOnly: true}
        {{- end }}
        {{- if .Values.host.dropIns }}
        - {name: networkd, mountPath: /host/etc/systemd/network}
        - {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d}
        {{- end }}
      containers:
      - name: weave
        {{- include "weftnet.image" . | nindent 8 }}
        # /dev is the one writable directory that every start of a container finds empty
        args: [kube-node, --standby, --ready-file=/dev/weft.ready]
        {{- include "weftnet.environment" . | nindent 8 }}
        - name: POD_REVISION
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['controller-revision-hash']
        - name: WEFT_SPARE_SOCKET
          value: /run/pod/spare.sock
        - name: WEAVE_PASSWORD_DIR
          value: /run/secrets/weave-passwd
        - name: WEFT_SETTINGS_DIR
          value: /run/settings
        {{- if $needsSecret }}
        - name: WEFT_SECRET_PROBE
          value: /run/settings/.secret
        {{- end }}
        # No ports: with hostNetwork each would be one of the host. No liveness probe: `weft` starts
        # its two processes again by itself, and a restart of the container would stop traffic.
        readinessProbe: # a file of this container; by HTTP the old pod of an update would respond
          exec:
            command: [sh, -c, "test -e /dev/weft.ready || { cat /dev/weft.ready.reason 2>/dev/null || echo starting; exit 1; }"]
          periodSeconds: 5
          timeoutSeconds: 10
        terminationMessagePolicy: FallbackToLogsOnError
        {{- include "weftnet.resources" .Values.resources | nindent 8 }}
        {{- include "weftnet.securityContext" (list . $node) | nindent 8 }}
        {{- include "weftnet.mounts" . | nindent 8 }}
      - name: weave-spare # runs the node while the kubelet starts a killed `weave` again
        {{- include "weftnet.image" . | nindent 8 }}
        args: [kube-spare]
        env: # all settings come from `weave`
        - name: WEFT_SPARE_SOCKET
          value: /run/pod/spare.sock
        terminationMessagePolicy: FallbackToLogsOnError
        {{- /* It needs no request: CPU time is shared out by pod first. */}}
        {{- include "weftnet.resources" .Values.spareResources | nindent 8 }}
        {{- include "weftnet.securityContext" (list . $node) | nindent 8 }}
        {{- include "weftnet.mounts" . | nindent 8 }}
      volumes:
      - name: pod
        emptyDir: {}
      - name: password
        secret:
          secretName: {{ $secret }}
          optional: {{ not $needsSecret }}
          defaultMode: 256 # 0400
      - name: settings # what the next pod would get; the node warns if it runs with something else
        projected:
          defaultMode: 256
          sources:
          - configMap: {name: weave-net-settings, optional: true}
          - configMap: {name: kubernetes-services-endpoint, optional: true}
          {{- if $needsSecret }}
          # a volume that is not optional keeps the files of a deleted Secret
          - secret: {name: {{ $secret }}, optional: true, items: [{key: weave-passwd, path: .secret}]}
          {{- end }}
      - name: run-weave
        hostPath: {path: /run/weave, type: DirectoryOrCreate}
      - name: state
        hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: {{ quote .Values.cni.binDir }}, type: DirectoryOrCreate}
      - name: cni-conf
        hostPath: {path: {{ quote .Values.cni.confDir }}, type: DirectoryOrCreate}
      - name: cni-state # the leases of host-local, for further networks
        hostPath: {path: /var/lib/cni, type: DirectoryOrCreate}
      - name: run # the runtime's socket, and the pods' network namespaces
        hostPath: {path: /run, type: Directory}
      - name: sysctl-net
        hostPath: {path: /proc/sys/net, type: Directory}
      - name: dev-net # /dev/net/tun
        hostPath: {path: /dev/net, type: DirectoryOrCreate}
      - name: xtables-lock
        hostPath: {path: /run/xtables.lock, type: FileOrCreate}
      {{- with .Values.host.machineId }}
      - name: machine-id
        hostPath: {path: {{ quote . }}, type: FileOrCreate}
      {{- end }}
      {{- if .Values.host.loadModules }}
      - name: lib-modules
        hostPath: {path: /lib/modules}
      {{- end }}
      {{- if .Values.host.dropIns }}
      - name: networkd
        hostPath: {path: /etc/systemd/network, type: DirectoryOrCreate}
      - name: network-manager
        hostPath: {path: /etc/NetworkManager/conf.d, type: DirectoryOrCreate}
      {{- end }}
      {{- with .Values.host.runtimeSocket }}
      - name: runtime
        hostPath: {path: {{ dir . | quote }}, type: Directory}
      {{- end }}
      {{- range $index, $each := .Values.host.extraMounts }}
      - name: extra-{{ $index }}
        hostPath: {path: {{ quote $each.path }}, type: DirectoryOrCreate}
      {{- end }}
