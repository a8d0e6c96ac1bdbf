"""The program behind ``make check``, ``make test`` and ``make test-all``, and its tests.

A tier is the list of suites that one of these make targets runs.
"""
