{{- with .Values.encryption }}
{{- if and .existingSecret (or .password .oldPassword) }}
{{- fail "encryption: give existingSecret or the passwords themselves, not both" }}
{{- else if and .disabled (or .existingSecret .password) }}
{{- fail "encryption.disabled cannot be combined with a password or existingSecret" }}
{{- else if and .oldPassword (not .password) }}
{{- fail "encryption.oldPassword needs encryption.password" }}
{{- else if .password }}
apiVersion: v1
kind: Secret
metadata:
  name: weave-passwd
  namespace: kube-system
  labels:
    {{- include "weftnet.labels" $ | nindent 4 }}
data:
  weave-passwd: {{ b64enc .password }}
  {{- with .oldPassword }}
  weave-passwd-old: {{ b64enc . }}
  {{- end }}
{{- end }}
{{- end }}
