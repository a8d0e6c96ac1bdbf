"""Benchmarks of Weftnet as the pod network of a real Kubernetes, small and very large."""
