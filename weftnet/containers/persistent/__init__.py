"""Attachments by hand that outlast the restarts of their Docker or podman containers."""
