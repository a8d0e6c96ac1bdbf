"""The packet filter: nftables, iptables and connection tracking."""
