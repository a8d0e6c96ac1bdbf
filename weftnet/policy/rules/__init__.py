"""What policies mean: parsers for Kubernetes objects, and the decision to allow a connection."""
