"""The benchmark of Weftnet as the pod network of a real Kubernetes."""
