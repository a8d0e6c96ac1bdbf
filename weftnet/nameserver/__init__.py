"""Names of containers on every host: the replicated table, and the DNS server that answers."""
