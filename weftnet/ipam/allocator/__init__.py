"""The allocator of one node, without sockets, clocks and files."""
