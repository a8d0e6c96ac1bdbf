"""This package implements the ``weft`` command. Execution begins in :mod:`weftnet.cli.entry`."""
