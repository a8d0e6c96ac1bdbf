"""The entry of ``python -m weftnet.cli``, which is the same as ``weft``."""

from __future__ import annotations

import sys

from weftnet.cli.entry import main

sys.exit(main())
