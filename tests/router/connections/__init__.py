"""Tests of the router's connections to its neighbours."""
