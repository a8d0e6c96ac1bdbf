"""Direct paths: UDP between peers that have no connection, opened on demand to avoid a relay."""
