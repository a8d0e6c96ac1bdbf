"""Hosts in network namespaces, for the demo, the benchmarks and tests on the real kernel.

The lab starts ``weft`` as a user would, and imports only ``weftnet.base``. Begin with
:mod:`weftnet.lab.lab`.
"""
