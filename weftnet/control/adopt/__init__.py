"""The state of a Weave Net router, for the node that takes its place."""
