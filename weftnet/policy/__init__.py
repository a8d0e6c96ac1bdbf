"""Network policy: which pods may talk to which, and the kernel's rules that enforce it."""
