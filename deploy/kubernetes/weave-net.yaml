# Weftnet as the pod network of a Kubernetes cluster: kubectl apply -f weave-net.yaml
#
# All names are those of Weave Net's manifest, so that the same command puts Weftnet in its place.
# docs/operate/kubernetes.md describes the image, the settings and updates.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net
  labels:
    name: weave-net
rules:
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
- apiGroups: [""] # the condition NetworkUnavailable
  resources: [nodes/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
- apiGroups: [""] # network policy: whose pods have which labels
  resources: [pods, namespaces]
  verbs: [list, watch]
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
  name: weave-net
  labels:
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
# The ConfigMap weave-net lists the cluster's routers; the pods make it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
rules:
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [weave-net]
  verbs: [get, patch]
- apiGroups: [""] # a name cannot be asked for here
  resources: [configmaps]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net
subjects:
- kind: ServiceAccount
  name: weave-net
  namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net
  namespace: kube-system
  labels:
    name: weave-net
spec:
  selector:
    matchLabels:
      name: weave-net
  minReadySeconds: 0 # with more, the controller may miss that a pod stands by, and wait for ever
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: # the new pod stands by next to the old one, and takes over when that is stopped
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        name: weave-net
      annotations:
        kubectl.kubernetes.io/default-container: weave
    spec:
      serviceAccountName: weave-net
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: Default # the cluster's DNS needs this network first
      terminationGracePeriodSeconds: 60 # needed only while another pod takes over
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - operator: Exists
      initContainers:
      - name: weave-init
        image: localhost/weftnet:0.3.0.dev0
        args: [kube-init]
        env:
        - name: HOST_ROOT
          value: /host
        securityContext:
          privileged: true
        volumeMounts:
        - name: cni-bin
          mountPath: /opt/cni/bin
        - name: host
          mountPath: /host
          mountPropagation: HostToContainer
        - name: lib-modules
          mountPath: /lib/modules
          readOnly: true
      containers:
      - name: weave
        image: localhost/weftnet:0.3.0.dev0
        args: [kube-node, --standby, --ready-file=/run/weft.ready]
        env:
        - name: WEFT_SPARE_SOCKET
          value: /run/pod/spare.sock
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: HOST_ROOT
          value: /host
        - name: WEAVE_PASSWORD
          valueFrom:
            secretKeyRef:
              name: weave-passwd
              key: weave-passwd
              optional: true
        envFrom:
        - configMapRef: # IPALLOC_RANGE, WEAVE_MTU and the others
            name: weave-net-settings
            optional: true
        - configMapRef: # KUBERNETES_SERVICE_HOST and _PORT: reach the API without kube-proxy
            name: kubernetes-services-endpoint
            optional: true
        # No ports: with hostNetwork each would be one of the host. No liveness probe: `weft` starts
        # its two processes again by itself, and a restart of the container would stop traffic.
        readinessProbe: # a file of this container; by HTTP the old pod of an update would respond
          exec:
            command: [test, -e, /run/weft.ready]
          periodSeconds: 5
          timeoutSeconds: 10
        resources: # no limits: a node that is killed for its memory interrupts the traffic
          requests:
            cpu: 50m
            memory: 100Mi
        securityContext:
          privileged: true
        volumeMounts: &mounts
        - name: pod
          mountPath: /run/pod
        - name: run-weave
          mountPath: /run/weave
        - name: state
          mountPath: /var/lib/weave
        - name: cni-bin
          mountPath: /opt/cni/bin
        - name: cni-conf
          mountPath: /etc/cni/net.d
        - name: host
          mountPath: /host
          mountPropagation: HostToContainer
        - name: lib-modules
          mountPath: /lib/modules
          readOnly: true
        - name: xtables-lock
          mountPath: /run/xtables.lock
      - name: weave-spare # runs the node while the kubelet starts a killed `weave` again
        image: localhost/weftnet:0.3.0.dev0
        args: [kube-spare]
        env: # all settings come from `weave`
        - name: WEFT_SPARE_SOCKET
          value: /run/pod/spare.sock
        resources:
          requests:
            cpu: 50m # its share while it runs the node
            memory: 10Mi
        securityContext:
          privileged: true
        volumeMounts: *mounts
      volumes:
      - name: pod
        emptyDir: {}
      - name: run-weave
        hostPath:
          path: /run/weave
          type: DirectoryOrCreate
      - name: state
        hostPath:
          path: /var/lib/weave
          type: DirectoryOrCreate
      - name: cni-bin
        hostPath:
          path: /opt/cni/bin
          type: DirectoryOrCreate
      - name: cni-conf
        hostPath:
          path: /etc/cni/net.d
          type: DirectoryOrCreate
      - name: host
        hostPath:
          path: /
      - name: lib-modules
        hostPath:
          path: /lib/modules
      - name: xtables-lock
        hostPath:
          path: /run/xtables.lock
          type: FileOrCreate
