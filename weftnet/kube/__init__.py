"""A node in a pod of Kubernetes. It imports :mod:`weftnet.control`, never the reverse."""
