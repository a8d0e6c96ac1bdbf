"""Kubernetes integration: peer discovery, the Node's network condition, and removed nodes."""
