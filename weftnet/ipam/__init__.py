"""IP address management without a central database: ring, consensus, allocator."""
