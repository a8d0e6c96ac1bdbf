"""Tests of how a node configures its host's network, and coexists with other software there."""
