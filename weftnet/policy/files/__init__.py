"""Policies, pods and namespaces from files, for queries that need no cluster."""
