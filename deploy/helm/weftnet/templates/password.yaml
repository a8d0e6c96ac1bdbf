{{- include "weftnet.complete" . -}}
{{- $data := dict }}
{{- with .Values.encryption }}
{{- if and .existingSecret (or .password .oldPassword) }}
{{- fail "encryption: give existingSecret or the passwords themselves, not both" }}
{{- else if and .disabled (or .existingSecret .password) }}
{{- fail "encryption.disabled cannot be combined with a password or existingSecret" }}
{{- else if and .oldPassword (not .password) }}
{{- fail "encryption.oldPassword needs encryption.password" }}
{{- else if .password }}
{{- $_ := set $data "weave-passwd" (b64enc .password) }}
{{- with .oldPassword }}{{ $_ := set $data "weave-passwd-old" (b64enc .) }}{{ end }}
{{- end }}
{{- end }}
{{- if and (not $data) .Release.IsUpgrade }}
{{- /* If the stored Secret lacks the policy below, Helm would delete it now. */}}
{{- $found := lookup "v1" "Secret" "kube-system" "weave-passwd" }}
{{- $notes := ($found.metadata).annotations | default dict }}
{{- if and (eq (get $notes "meta.helm.sh/release-name") .Release.Name) (not (hasKey $notes "helm.sh/resource-policy")) }}
{{- $data = $found.data }}
{{- end }}
{{- end }}
{{- with $data }}
apiVersion: v1
kind: Secret
metadata:
  name: weave-passwd
  namespace: kube-system
  labels:
    {{- include "weftnet.labels" (list $) | nindent 4 }}
  annotations: # a forgotten value must not take the password from the nodes
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
data:
  {{- toYaml . | nindent 2 }}
{{- end }}
