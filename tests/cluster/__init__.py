"""A simulated Kubernetes cluster for tests: an API server, and peers with planners."""
