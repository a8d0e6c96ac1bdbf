"""This package implements the IPAM host-local with the reference plugin's files.

Unlike the reference plugin, it also supports the commands GC and STATUS.
"""
