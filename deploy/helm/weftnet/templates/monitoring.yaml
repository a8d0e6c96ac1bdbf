{{- include "weftnet.complete" . -}}
{{- $metrics := .Values.metrics }}
{{- if and $metrics.enabled $metrics.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    {{- include "weftnet.labels" (list . $metrics.podMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      name: weave-net
  podMetricsEndpoints:
  - path: /metrics
    interval: {{ $metrics.podMonitor.interval }}
    relabelings:
    - action: keep
      sourceLabels: [__meta_kubernetes_pod_container_name]
      regex: weave
    # The pod declares no port: with hostNetwork, the second pod of an update would conflict.
    - action: replace
      sourceLabels: [__meta_kubernetes_pod_ip]
      targetLabel: __address__
      replacement: $1:{{ int $metrics.port }}
    - action: replace # an IPv6 address needs brackets
      sourceLabels: [__meta_kubernetes_pod_ip]
      regex: (.*:.*)
      targetLabel: __address__
      replacement: "[$1]:{{ int $metrics.port }}"
    - action: replace
      sourceLabels: [__meta_kubernetes_pod_node_name]
      targetLabel: instance
    - action: replace
      targetLabel: job
      replacement: weave-net
    # Both pods of an update are one target, whose series continue.
    - action: labeldrop
      regex: pod|container
{{- end }}
{{- if and $metrics.enabled $metrics.rules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    {{- include "weftnet.labels" (list . $metrics.rules.labels) | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yaml" | trim | nindent 2 }}
{{- end }}
{{- if and $metrics.enabled $metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-dashboard
  namespace: {{ $metrics.dashboard.namespace | default "kube-system" | quote }}
  labels:
    {{- include "weftnet.labels" (list . $metrics.dashboard.labels) | nindent 4 }}
data:
  weftnet.json: |
    {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
