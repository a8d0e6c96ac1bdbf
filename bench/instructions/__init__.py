"""A count of the CPU instructions that the router spends on one GSO super-frame."""
