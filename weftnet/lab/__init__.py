"""Hosts in network namespaces, for the demo, the benchmarks and tests on the real kernel.

The lab starts ``weft`` as a user would, and imports only its package ``base``. Begin with
weftnet/lab/lab.py.
"""
