"""Tests of nodes on Debian's stock kernel, with the drivers of real NICs: ``make test-vm``."""
