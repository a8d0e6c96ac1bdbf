"""The meaning of policies: records of Kubernetes' objects, and the decision about a connection."""
