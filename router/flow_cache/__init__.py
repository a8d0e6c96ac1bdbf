"""The flow cache: BPF programs forward established flows directly.

Their packets bypass the bridge, the packet filter and the VXLAN device.
"""
