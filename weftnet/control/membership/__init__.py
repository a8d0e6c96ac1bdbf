"""The routers of the network, from a mesh or from a peers file."""
