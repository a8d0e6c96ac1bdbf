"""Policies, pods and namespaces from files, for questions that need no cluster."""
