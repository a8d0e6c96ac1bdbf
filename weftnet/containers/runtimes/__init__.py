"""Questions to container runtimes about the names, processes and state of their containers."""
