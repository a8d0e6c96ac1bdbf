"""The router's own forwarding: how frames get from the bridge to the UDP sockets, and back."""
