"""Implements the control process's end of the Unix socket that links it to the router process."""
