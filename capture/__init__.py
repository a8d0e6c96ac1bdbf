"""Frame I/O with the kernel: the bridge and its devices. Knows nothing of peers."""
