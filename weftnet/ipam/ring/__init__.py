"""The division of the address range among peers."""
