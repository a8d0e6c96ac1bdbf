"""Tests of the Docker driver's parts; tests/runtimes has those with a real dockerd."""
