# The cluster's DNS, at the address that the lab's kubelets give to pods. It forwards nothing.
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: ServiceAccount
  metadata: &dns {name: kube-dns, namespace: kube-system}
- apiVersion: rbac.authorization.k8s.io/v1
  kind: ClusterRoleBinding
  metadata: {name: kube-dns}
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
  subjects:
  - {kind: ServiceAccount, name: kube-dns, namespace: kube-system}
- apiVersion: v1
  kind: Service
  metadata: *dns
  spec:
    clusterIP: 10.96.0.10
    selector: &labels {k8s-app: kube-dns}
    ports:
    - {name: udp, protocol: UDP, port: 53}
    - {name: tcp, protocol: TCP, port: 53}
- apiVersion: apps/v1
  kind: Deployment
  metadata: *dns
  spec:
    selector: {matchLabels: *labels}
    template:
      metadata: {labels: *labels}
      spec:
        serviceAccountName: kube-dns
        containers:
        - name: coredns
          image: localhost/coredns:1
          command: [sh, -c, 'echo "$COREFILE" >Corefile && exec /coredns']
          env:
          - name: COREFILE
            value: |
              . {
                errors
                ready
                kubernetes cluster.local in-addr.arpa {
                  pods insecure
                }
              }
          readinessProbe:
            httpGet: {port: 8181, path: /ready}
            periodSeconds: 2
