"""Access to the kernel's links, namespaces and packet filter, without any notion of peers."""
