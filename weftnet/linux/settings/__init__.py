"""This package reads and writes the kernel's settings for interfaces, mostly sysctls."""
