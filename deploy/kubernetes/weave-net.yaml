# Weftnet as the pod network of a Kubernetes cluster, or in Weave Net's place: docs/operate/kubernetes.md
# Made from the Helm chart by tools/manifests.sh; change the chart, not this file.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: weave-net-reserve
  labels:
    app.kubernetes.io/name: weftnet
value: 1000000000
preemptionPolicy: Never
description: Keeps room for an update of the pod network, and never takes it from another pod.
---
# The account with which those hosts read the members.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net-outside
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
  namespace: kube-system
---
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
    app.kubernetes.io/name: weftnet
    name: weave-net
---
# The nodes list the cluster's routers in its annotations.
apiVersion: v1
kind: ConfigMap
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net-outside
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
kind: ClusterRole
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
  name: weave-net-outside
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net-outside
subjects:
- kind: ServiceAccount
  name: weave-net-outside
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
# The nodes' Leases are not in kube-system, where this right would include the control plane's.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-net-leases
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
  namespace: kube-public
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net-leases
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
  namespace: kube-public
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net-leases
subjects:
- kind: ServiceAccount
  name: weave-net
  namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
  namespace: kube-system
spec:
  selector:
    matchLabels:
      name: weave-net
  minReadySeconds: 0 # with more, the controller may miss that a pod stands by, and wait for ever
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: # the new pod stands by next to the old one, and takes over when that is stopped
      maxSurge: 10%
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/name: weftnet
        name: weave-net
      annotations:
        kubectl.kubernetes.io/default-container: weave
        prometheus.io/port: "6782"
        prometheus.io/scrape: "true"
    spec:
      serviceAccountName: weave-net
      priorityClassName: "system-node-critical"
      terminationGracePeriodSeconds: 60 # a deleted pod waits up to half of it for the next pod
      hostNetwork: true
      dnsPolicy: Default # the cluster's DNS needs this network first
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - operator: Exists
      topologySpreadConstraints: # at most two of our pods on a node: an update preempts the placeholder
      - maxSkew: 2
        minDomains: 2 # more than the one node of a DaemonSet's pod, so that the skew counts from 0
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
        labelSelector:
          matchExpressions:
          - {key: name, operator: In, values: [weave-net, weave-net-reserve]}
      initContainers:
      - name: weave-init
        image: localhost/weftnet:0.7.0.dev0
        args: [kube-init]
        envFrom:
        - configMapRef: # IPALLOC_RANGE, WEAVE_MTU and the others
            name: weave-net-settings
            optional: true
        - configMapRef: # KUBERNETES_SERVICE_HOST and _PORT: reach the API without kube-proxy
            name: kubernetes-services-endpoint
            optional: true
        # Both again, so that the node can compare them with the volume settings.
        - {prefix: AT_START_, configMapRef: {name: weave-net-settings, optional: true}}
        - {prefix: AT_START_, configMapRef: {name: kubernetes-services-endpoint, optional: true}}
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: HOST_ROOT
          value: /host
        - name: WEFT_SYSCTL_ROOT # the container's own /proc/sys is read-only
          value: /host/proc/sys
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests:
            cpu: 100m
        securityContext:
          privileged: false
          readOnlyRootFilesystem: true
          seLinuxOptions: {type: spc_t, level: s0} # to write to the host's directories
          capabilities:
            drop: [ALL]
            add: [NET_ADMIN, DAC_OVERRIDE, SYS_MODULE]
        volumeMounts:
        - {name: cni-bin, mountPath: "/opt/cni/bin"}
        - {name: sysctl-net, mountPath: /host/proc/sys/net}
        - {name: lib-modules, mountPath: /lib/modules, readOnly: true}
        - {name: networkd, mountPath: /host/etc/systemd/network}
        - {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d}
      containers:
      - name: weave
        image: localhost/weftnet:0.7.0.dev0
        # /dev is the one writable directory that every start of a container finds empty
        args: [kube-node, --standby, --ready-file=/dev/weft.ready]
        envFrom:
        - configMapRef: # IPALLOC_RANGE, WEAVE_MTU and the others
            name: weave-net-settings
            optional: true
        - configMapRef: # KUBERNETES_SERVICE_HOST and _PORT: reach the API without kube-proxy
            name: kubernetes-services-endpoint
            optional: true
        # Both again, so that the node can compare them with the volume settings.
        - {prefix: AT_START_, configMapRef: {name: weave-net-settings, optional: true}}
        - {prefix: AT_START_, configMapRef: {name: kubernetes-services-endpoint, optional: true}}
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: HOST_ROOT
          value: /host
        - name: WEFT_SYSCTL_ROOT # the container's own /proc/sys is read-only
          value: /host/proc/sys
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
        # No ports: with hostNetwork each would be one of the host. No liveness probe: `weft` starts
        # its two processes again by itself, and a restart of the container would stop traffic.
        readinessProbe: # a file of this container; by HTTP the old pod of an update would respond
          exec:
            command: [sh, -c, "test -e /dev/weft.ready || { cat /dev/weft.ready.reason 2>/dev/null || echo starting; exit 1; }"]
          periodSeconds: 5
          timeoutSeconds: 10
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests:
            cpu: 100m
        securityContext:
          privileged: false
          readOnlyRootFilesystem: true
          seLinuxOptions: {type: spc_t, level: s0} # to write to the host's directories
          capabilities:
            drop: [ALL]
            add: [NET_ADMIN, NET_RAW, NET_BIND_SERVICE, SYS_ADMIN, SYS_CHROOT, DAC_OVERRIDE]
        volumeMounts:
        - {name: pod, mountPath: /run/pod}
        - {name: password, mountPath: /run/secrets/weave-passwd, readOnly: true}
        - {name: settings, mountPath: /run/settings, readOnly: true}
        - {name: run-weave, mountPath: /run/weave}
        - {name: state, mountPath: /var/lib/weave}
        - {name: cni-bin, mountPath: "/opt/cni/bin"}
        - {name: cni-conf, mountPath: "/etc/cni/net.d"}
        - {name: xtables-lock, mountPath: /run/xtables.lock}
        - {name: dev-net, mountPath: /dev/net}
        - {name: sysctl-net, mountPath: /host/proc/sys/net}
        - {name: state, mountPath: /host/var/lib/weave}
        - {name: cni-state, mountPath: /host/var/lib/cni}
        - {name: cni-bin, mountPath: "/host/opt/cni/bin"}
        - {name: cni-conf, mountPath: "/host/etc/cni/net.d", readOnly: true}
        - {name: run, mountPath: /host/run, readOnly: true, mountPropagation: HostToContainer}
        - {name: run, mountPath: /host/var/run, readOnly: true, mountPropagation: HostToContainer}
        - {name: machine-id, mountPath: /host/etc/machine-id, readOnly: true}
        - {name: networkd, mountPath: /host/etc/systemd/network, readOnly: true}
        - {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d, readOnly: true}
      - name: weave-spare # runs the node while the kubelet starts a killed `weave` again
        image: localhost/weftnet:0.7.0.dev0
        args: [kube-spare]
        env: # all settings come from `weave`
        - name: WEFT_SPARE_SOCKET
          value: /run/pod/spare.sock
        terminationMessagePolicy: FallbackToLogsOnError
        resources: {}
        securityContext:
          privileged: false
          readOnlyRootFilesystem: true
          seLinuxOptions: {type: spc_t, level: s0} # to write to the host's directories
          capabilities:
            drop: [ALL]
            add: [NET_ADMIN, NET_RAW, NET_BIND_SERVICE, SYS_ADMIN, SYS_CHROOT, DAC_OVERRIDE]
        volumeMounts:
        - {name: pod, mountPath: /run/pod}
        - {name: password, mountPath: /run/secrets/weave-passwd, readOnly: true}
        - {name: settings, mountPath: /run/settings, readOnly: true}
        - {name: run-weave, mountPath: /run/weave}
        - {name: state, mountPath: /var/lib/weave}
        - {name: cni-bin, mountPath: "/opt/cni/bin"}
        - {name: cni-conf, mountPath: "/etc/cni/net.d"}
        - {name: xtables-lock, mountPath: /run/xtables.lock}
        - {name: dev-net, mountPath: /dev/net}
        - {name: sysctl-net, mountPath: /host/proc/sys/net}
        - {name: state, mountPath: /host/var/lib/weave}
        - {name: cni-state, mountPath: /host/var/lib/cni}
        - {name: cni-bin, mountPath: "/host/opt/cni/bin"}
        - {name: cni-conf, mountPath: "/host/etc/cni/net.d", readOnly: true}
        - {name: run, mountPath: /host/run, readOnly: true, mountPropagation: HostToContainer}
        - {name: run, mountPath: /host/var/run, readOnly: true, mountPropagation: HostToContainer}
        - {name: machine-id, mountPath: /host/etc/machine-id, readOnly: true}
        - {name: networkd, mountPath: /host/etc/systemd/network, readOnly: true}
        - {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d, readOnly: true}
      volumes:
      - name: pod
        emptyDir: {}
      - name: password
        secret:
          secretName: "weave-passwd"
          optional: true
          defaultMode: 256 # 0400
      - name: settings # what the next pod would get; the node warns if it runs with something else
        projected:
          defaultMode: 256
          sources:
          - configMap: {name: weave-net-settings, optional: true}
          - configMap: {name: kubernetes-services-endpoint, optional: true}
      - name: run-weave
        hostPath: {path: /run/weave, type: DirectoryOrCreate}
      - name: state
        hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      - name: cni-conf
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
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
      - name: machine-id
        hostPath: {path: "/etc/machine-id", type: FileOrCreate}
      - name: lib-modules
        hostPath: {path: /lib/modules}
      - name: networkd
        hostPath: {path: /etc/systemd/network, type: DirectoryOrCreate}
      - name: network-manager
        hostPath: {path: /etc/NetworkManager/conf.d, type: DirectoryOrCreate}
---
# An update runs a second pod on each node for some seconds. On a full node the scheduler would evict a
# user's pod for it. This placeholder keeps the room: it is evicted instead, and comes back afterwards.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net-reserve
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weftnet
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
        app.kubernetes.io/component: reserve
        app.kubernetes.io/name: weftnet
        name: weave-net-reserve
    spec:
      priorityClassName: weave-net-reserve
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 5
      hostNetwork: true
      dnsPolicy: Default # the cluster's DNS needs this network first
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - operator: Exists
      topologySpreadConstraints: # at most two of our pods on a node: an update preempts the placeholder
      - maxSkew: 2
        minDomains: 2 # more than the one node of a DaemonSet's pod, so that the skew counts from 0
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
        labelSelector:
          matchExpressions:
          - {key: name, operator: In, values: [weave-net, weave-net-reserve]}
      containers:
      - name: reserve
        image: localhost/weftnet:0.7.0.dev0
        command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
        resources:
          requests:
            cpu: 100m
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
---
# The pods may patch the status of every Node. This keeps each to the keys of its own.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weave-net-host-keys
  labels:
    app.kubernetes.io/name: weftnet
    name: weave-net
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
    app.kubernetes.io/name: weftnet
    name: weave-net
spec:
  policyName: weave-net-host-keys
  validationActions: [Deny]
