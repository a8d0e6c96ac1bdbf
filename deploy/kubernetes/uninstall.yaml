# Removes Weftnet from every host, after the DaemonSet weave-net has been deleted. A pod is Ready
# when its host is clean. docs/operate/remove-node.md#uninstall-from-a-host has the steps.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weave-net-uninstall
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weave-net-uninstall
rules:
- apiGroups: [""] # the condition NetworkUnavailable, the annotations weft/*
  resources: [nodes/status]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weave-net-uninstall
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: weave-net-uninstall
subjects:
- kind: ServiceAccount
  name: weave-net-uninstall
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weave-net-uninstall
  namespace: kube-system
rules:
- apiGroups: [""] # whether weave-net still has pods
  resources: [pods]
  verbs: [list]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [weave-net]
  verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weave-net-uninstall
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: weave-net-uninstall
subjects:
- kind: ServiceAccount
  name: weave-net-uninstall
  namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weave-net-uninstall
  namespace: kube-system
spec:
  selector:
    matchLabels:
      name: weave-net-uninstall
  template:
    metadata:
      labels:
        name: weave-net-uninstall
      annotations:
        kubectl.kubernetes.io/default-container: uninstall
    spec:
      serviceAccountName: weave-net-uninstall
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: Default
      terminationGracePeriodSeconds: 1
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
      - operator: Exists
      initContainers:
      - name: uninstall
        image: localhost/weftnet:0.7.0.dev0
        args: [kube-uninstall, --host-root=/host]
        env:
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        envFrom:
        - configMapRef: # KUBERNETES_SERVICE_HOST and _PORT: reach the API without kube-proxy
            name: kubernetes-services-endpoint
            optional: true
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          readOnlyRootFilesystem: true
          allowPrivilegeEscalation: false
          seLinuxOptions: {type: spc_t, level: s0} # to write to the host's directories
          capabilities:
            drop: [ALL]
            add:
            - NET_ADMIN # links, routes and rules
            - NET_RAW # iptables-legacy
            - DAC_OVERRIDE # CNI directories that belong to another user
        volumeMounts:
        - {name: run-weave, mountPath: /run/weave}
        - {name: state, mountPath: /var/lib/weave}
        - {name: cni-bin, mountPath: /opt/cni/bin}
        - {name: cni-conf, mountPath: /etc/cni/net.d}
        - {name: networkd, mountPath: /host/etc/systemd/network}
        - {name: network-manager, mountPath: /host/etc/NetworkManager/conf.d}
        - {name: xtables-lock, mountPath: /run/xtables.lock}
      containers:
      - name: done # a DaemonSet's pod cannot complete
        image: localhost/weftnet:0.7.0.dev0
        command: [sleep, infinity]
        securityContext:
          runAsUser: 65534
          readOnlyRootFilesystem: true
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
      volumes:
      - name: run-weave
        hostPath: {path: /run/weave, type: DirectoryOrCreate}
      - name: state
        hostPath: {path: /var/lib/weave, type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}
      - name: cni-conf
        hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}
      - name: networkd
        hostPath: {path: /etc/systemd/network, type: DirectoryOrCreate}
      - name: network-manager
        hostPath: {path: /etc/NetworkManager/conf.d, type: DirectoryOrCreate}
      - name: xtables-lock
        hostPath: {path: /run/xtables.lock, type: FileOrCreate}
