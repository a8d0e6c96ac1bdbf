"""The publication of benchmark results and charts in the performance page and the README."""
