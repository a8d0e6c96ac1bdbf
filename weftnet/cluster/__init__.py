"""A node's part in a Kubernetes cluster: peers, pods' network state and removed nodes."""
