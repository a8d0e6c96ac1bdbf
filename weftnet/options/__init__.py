"""The options and variables of a node, each declared once."""
