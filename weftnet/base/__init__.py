"""Types and helpers that all packages share. This package imports no other package of Weftnet."""
