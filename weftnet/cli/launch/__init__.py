"""The supervisor of ``weft launch``, with control and router as child processes."""
