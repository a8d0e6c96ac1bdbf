"""This package implements the IPAM host-local, with the same files on disk as the reference plugin.

Unlike the reference plugin, it also supports the commands GC and STATUS.
"""
