"""Tests of the ring and of Paxos."""
