"""Networks by name: their records and endpoints on all hosts."""
