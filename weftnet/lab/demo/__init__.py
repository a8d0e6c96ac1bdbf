"""The demo of ``weft demo``: a cluster on one machine."""
