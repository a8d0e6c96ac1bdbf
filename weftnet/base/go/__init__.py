"""Formats of the language Go that Weave Net uses: gob, booleans, durations."""
