"""This package gives pods the fixed addresses and subnets that their annotations ask for.

Ref: docs/reference/cni.md.
"""
