"""Tests of the service that detects when a container has ended."""
