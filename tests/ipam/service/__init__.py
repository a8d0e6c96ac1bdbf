"""Tests of the IPAM service, with its state file and its HTTP API."""
