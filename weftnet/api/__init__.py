"""The HTTP API of a node, which its control process serves. Start with :mod:`weftnet.api.app`."""
