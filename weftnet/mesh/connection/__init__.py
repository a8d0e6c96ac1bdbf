"""One TCP connection between two peers."""
