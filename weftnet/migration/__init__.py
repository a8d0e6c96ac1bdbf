"""The take-over of a host from Weave Net, and the rollback to Weave Net."""
