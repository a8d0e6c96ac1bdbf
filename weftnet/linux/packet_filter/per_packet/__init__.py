"""This package detects the rules of other programs that the flow cache would break.

The flow cache sends only some packets of a flow through the packet filter, and assumes the same
result for all other packets. That assumption is wrong for a *per-packet rule*, such as a rate
limit, which has to see every packet. While the host has such a rule, the flow cache is off.

``watch.py`` is the entry point. ``nftables.py`` and ``legacy.py`` read the rules from the kernel,
the decoders reduce them to the model in ``rules.py``, and ``reach.py`` searches that model.
"""
