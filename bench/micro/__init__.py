"""Benchmarks of the data path's single stages, each a C call on a batch of frames.

Only the stages that do I/O make system calls.
"""
