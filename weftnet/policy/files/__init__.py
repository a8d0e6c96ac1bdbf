"""Reads policies, pods and namespaces from manifests, for policy queries without a cluster."""
