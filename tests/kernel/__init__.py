"""Tests of the data path on Debian's kernel. Begin reading at tests/kernel/test_kernel.py."""
