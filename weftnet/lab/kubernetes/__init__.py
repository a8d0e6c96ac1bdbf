"""A real Kubernetes on the hosts of a lab. Begin with the module ``cluster``.

tools/kubernetes.sh builds its programs from the Go modules that go/ lists.
"""
