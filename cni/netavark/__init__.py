"""The netavark plugin ``weave``, by which podman 5 attaches containers."""
