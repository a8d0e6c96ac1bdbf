"""The options of a node, from which the command line is generated."""
