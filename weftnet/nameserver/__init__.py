"""DNS for containers: the replicated table of names, the DNS server and its forwarder."""
