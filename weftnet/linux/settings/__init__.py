"""Kernel settings of network interfaces."""
