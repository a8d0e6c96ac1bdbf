"""The fast path: frames that the kernel forwards over VXLAN."""
