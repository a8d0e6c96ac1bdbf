"""The subcommands of ``weft``."""
