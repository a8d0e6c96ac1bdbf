"""This package has the subcommands of ``weft``. :mod:`weftnet.cli.tree` lists and loads them."""
