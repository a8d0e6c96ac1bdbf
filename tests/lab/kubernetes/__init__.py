"""A real Kubernetes cluster on the hosts of a lab. Start reading at the module ``cluster``.

tools/kubernetes.sh builds the Kubernetes programs from the Go modules in the directory go/.
"""
