"""The queries ``weft policy explain`` and ``weft policy matrix``: who may reach whom, and why."""
