"""A benchmark of the resources that a node uses in a large Kubernetes cluster."""
