"""The renderers that turn a node's state into status text, report, metrics and web UI records."""
