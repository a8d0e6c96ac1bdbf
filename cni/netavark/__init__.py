"""The netavark plugin ``weave``, by which podman 5 and 6 attach containers."""
