"""This package exchanges Ethernet frames with the host's bridge, and manages the devices for that.

To *capture* is to receive the frames that the bridge sends to the router's port. The package knows
nothing about peers. Start with :mod:`weftnet.capture.device`, which defines the port's interface.
"""
