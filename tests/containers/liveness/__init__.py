"""Tests of the service that knows whether a container lives."""
