"""The lab: simulated hosts in network namespaces, for the demo, benchmarks and kernel-level tests.

The lab starts ``weft`` as a separate process, as a user would. From the product it imports only
shared helpers and constants. Start reading at :mod:`weftnet.lab.lab`.
"""
