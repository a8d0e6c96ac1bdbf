{{- include "weftnet.complete" . -}}
{{- $labels := list .Values.commonLabels (dict "app.kubernetes.io/name" "weftnet") }}
{{- if include "weftnet.reserves" . -}}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: weave-net-reserve
  labels:
    {{- include "weftnet.texts" $labels | nindent 4 }}
value: 1000000000
preemptionPolicy: Never
description: Keeps room for an update of the pod network, and never takes it from another pod.
---
# An update runs a second pod on each node for some seconds. On a full node the scheduler would evict a
# user's pod for it. This placeholder keeps the room: it is evicted instead, and comes back afterwards.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net-reserve
  namespace: kube-system
  labels:
    {{- include "weftnet.texts" $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      name: weave-net-reserve
  # A placeholder that does not run, as after a wrong image and a rollback, is replaced at once. A running one
  # stays until its node's update evicts it, because its successor cannot be scheduled next to it.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        {{- include "weftnet.labels" (list . (dict "name" "weave-net-reserve" "app.kubernetes.io/component" "reserve")) | nindent 8 }}
    spec:
      priorityClassName: weave-net-reserve
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 5
      {{- include "weftnet.placement" . | nindent 6 }}
      containers:
      {{- $room := dict "reserve" .Values.resources }}
      {{- with .Values.spareResources }}{{ $_ := set $room "reserve-spare" . }}{{ end }}
      {{- range $name, $resources := $room }}
      - name: {{ $name }}
        {{- include "weftnet.image" $ | nindent 8 }}
        command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
        {{- include "weftnet.resources" $resources | nindent 8 }}
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
      {{- end }}
{{- end }}
