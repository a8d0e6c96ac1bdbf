{{- include "weftnet.complete" . -}}
{{- if and .Values.encryption.hostKeys .Values.encryption.disabled }}
{{- fail "encryption.disabled cannot be combined with encryption.hostKeys" }}
{{- end }}
{{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
# The pods may patch the status of every Node. This keeps each to the keys of its own.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weave-net-host-keys
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [UPDATE]
      resources: [nodes, nodes/status]
  matchConditions:
  - name: by-weave-net
    expression: request.userInfo.username == "system:serviceaccount:kube-system:weave-net"
  validations:
  - expression: >-
      object.metadata.name in request.userInfo.?extra[?"authentication.kubernetes.io/node-name"].orValue([])
      || ["weft/host-key", "weft/denials-key"].all(key,
      object.metadata.?annotations[?key].orValue("") == oldObject.metadata.?annotations[?key].orValue(""))
    message: a pod of weave-net may change weft/host-key and weft/denials-key only on its own Node
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weave-net-host-keys
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
spec:
  policyName: weave-net-host-keys
  validationActions: [Deny]
---
{{- end }}
# The names and keys of hosts that are no Nodes. Updates leave its data alone.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net-host-keys
  namespace: kube-system
  annotations: # an uninstall must not discard the keys
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
---
# The account with which those hosts read the members.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net-outside
  namespace: kube-system
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net-outside
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [weave-net-host-keys]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-net-outside
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net-outside
subjects:
- kind: ServiceAccount
  name: weave-net-outside
  namespace: kube-system
