"""One real node in the largest cluster that Kubernetes supports."""
