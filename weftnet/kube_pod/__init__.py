"""What a node adds in a Kubernetes pod. It imports :mod:`weftnet.control`, never the reverse."""
