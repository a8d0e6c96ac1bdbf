"""The flow cache: BPF programs forward established flows past bridge, packet filter and VXLAN."""
