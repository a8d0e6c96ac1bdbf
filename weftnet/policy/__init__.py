"""Network policy: which pods may connect to which, and the kernel rules that enforce it."""
