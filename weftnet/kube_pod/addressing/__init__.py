"""Fixed addresses and subnets of pods, by annotations. Source of truth: docs/reference/cni.md."""
