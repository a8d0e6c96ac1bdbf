"""Tasks that control has only in a pod of Kubernetes."""
