"""Tests of the contract between control and router."""
