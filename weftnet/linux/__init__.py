"""This package gives access to the Linux kernel: links, routes, namespaces and the packet filter.

Both the router and the control process use it. Nothing in it depends on peers or the mesh. The
kernel's constants are in ``uapi.py``, the netlink codec is in ``netlink.py``, and the loop that
reacts to netlink events is in ``event_socket.py``.
"""
