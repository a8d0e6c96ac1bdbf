"""The forms in which the API shows a node: status text, report, metrics, overview."""
