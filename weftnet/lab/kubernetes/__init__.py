"""A real Kubernetes on the hosts of a lab. Begin with weftnet/lab/kubernetes/cluster.py.

tools/kubernetes.sh builds its programs from the Go modules that go/ lists.
"""
