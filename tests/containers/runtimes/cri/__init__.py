"""Tests of the CRI client, with runtimes that work and runtimes that misbehave."""
