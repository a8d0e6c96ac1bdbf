"""The fast path: the kernel forwards frames over VXLAN, without passing them to the router."""
