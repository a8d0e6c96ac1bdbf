"""Tests of the Docker driver's parts. The tests with a real dockerd are in tests/runtimes."""
