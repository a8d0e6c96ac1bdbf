"""Tests of IPv6 in whole networks: in containers, between hosts, and enabled under traffic."""
