"""Runs ``weft`` as ``python -m weftnet.cli``."""

from __future__ import annotations

import sys

from weftnet.cli.entry import main

sys.exit(main())
