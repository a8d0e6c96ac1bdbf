"""The thin mesh: in a large network, each node connects to only a few of its peers."""
