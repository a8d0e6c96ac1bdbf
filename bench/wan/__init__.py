"""The router on slow, distant, lossy and changing lines, next to kernel VXLAN and wireguard-go."""
