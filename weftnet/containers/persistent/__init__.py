"""Attachments of ``weft attach`` that the node restores each time their container restarts."""
