"""Pods of runtimes with the Container Runtime Interface (CRI): containerd, CRI-O, cri-dockerd."""
