"""Tests of the router's part of direct paths."""
