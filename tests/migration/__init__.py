"""The state file of a Weave Net router, and its take-over."""
