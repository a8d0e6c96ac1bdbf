"""Policy semantics: records of Kubernetes objects, and the decision about a connection."""
