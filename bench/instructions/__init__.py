"""The instructions that the router spends on one super-frame."""
