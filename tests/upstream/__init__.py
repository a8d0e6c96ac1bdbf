"""The test suites of Kubernetes itself, against a cluster with the manifest."""
