"""Definitions that the two processes of a node, control and the router, share.

The package holds the messages of the control link, the counters, the warning codes and constants.
It also holds the records and texts that the API, the CLI and the web UI have in common.
"""
