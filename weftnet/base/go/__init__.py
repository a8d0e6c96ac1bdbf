"""Data formats of the Go language that Weave Net uses: gob, booleans and durations."""
