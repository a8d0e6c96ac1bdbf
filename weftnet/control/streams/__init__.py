"""Opens *streams*: extra TCP connections over which routers send frames where UDP is blocked."""
