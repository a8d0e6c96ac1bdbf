"""A node as a client of the Kubernetes API: watches, Leases, Events, and peers from Nodes."""
