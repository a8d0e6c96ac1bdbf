"""Tests of who gets frames into the network, and of where frames go, on both paths."""
