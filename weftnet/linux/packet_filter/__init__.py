"""This package reads and changes the packet filter: nftables, iptables and connection tracking."""
