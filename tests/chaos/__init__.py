"""Seeded runs of faults on real nodes. Ref: docs/internals/testing.md#chaos."""
