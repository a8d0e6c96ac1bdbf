"""Publication of a run: its results and charts go into the performance page and the README."""
