{{- include "weftnet.complete" . -}}
# The nodes list the cluster's routers in its annotations.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
  namespace: kube-system
