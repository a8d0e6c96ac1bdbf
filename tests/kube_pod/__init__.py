"""Tests of the parts that a node has only in a pod."""
