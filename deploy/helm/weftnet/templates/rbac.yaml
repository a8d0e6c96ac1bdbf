{{- include "weftnet.complete" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
- apiGroups: [""] # the condition NetworkUnavailable, the annotations weft/*
  resources: [nodes/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
- apiGroups: [""] # network policy: whose pods have which labels
  resources: [pods, namespaces]
  verbs: [list, watch]
- apiGroups: [""] # on request, for weft policy explain
  resources: [services]
  verbs: [list]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [policy.networking.k8s.io]
  resources: [clusternetworkpolicies]
  verbs: [list, watch]
- apiGroups: [policy.networking.k8s.io]
  resources: [clusternetworkpolicies/status]
  verbs: [patch]
- apiGroups: [apiextensions.k8s.io] # to enforce the first of them without a delay
  resources: [customresourcedefinitions]
  resourceNames: [clusternetworkpolicies.policy.networking.k8s.io]
  verbs: [watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net
subjects:
- kind: ServiceAccount
  name: weave-net
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
  namespace: kube-system
rules:
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [weave-net]
  verbs: [get, patch]
- apiGroups: [""] # with host keys: those of hosts that are no Nodes
  resources: [configmaps]
  resourceNames: [weave-net-host-keys]
  verbs: [list, watch]
- apiGroups: [apps] # a deleted pod waits for the next one only if the DaemonSet starts that at once
  resources: [daemonsets]
  resourceNames: [weave-net]
  verbs: [get]
- apiGroups: [""] # rules with domain names: the cluster's DNS servers
  resources: [services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "weftnet.metadata" . | nindent 2 }}
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net
subjects:
- kind: ServiceAccount
  name: weave-net
  namespace: kube-system
---
# The nodes' Leases are not in kube-system, where this right would include the control plane's.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-net-leases
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
  namespace: kube-public
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net-leases
  labels:
    {{- include "weftnet.labels" (list .) | nindent 4 }}
  namespace: kube-public
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net-leases
subjects:
- kind: ServiceAccount
  name: weave-net
  namespace: kube-system
