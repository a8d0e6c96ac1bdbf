"""The benchmark of Weftnet with the containers of a real Docker daemon."""
