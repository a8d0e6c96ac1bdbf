"""A benchmark of one real node in a simulated cluster of the largest size Kubernetes supports."""
