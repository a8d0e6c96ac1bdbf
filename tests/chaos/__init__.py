"""Tests that inject seeded random faults into real nodes.

Ref: docs/internals/testing.md#chaos.
"""
