"""The datagram side of connections to neighbours: heartbeats, and the MTU of each path."""
