"""Tests of the paths to neighbours."""
