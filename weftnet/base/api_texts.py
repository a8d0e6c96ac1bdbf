"""Response bodies of the HTTP API that the command line has to recognise."""

from __future__ import annotations

from typing import Final

#: The body of a 404 from a node with a peers file. Unlike other 404s it is shown to the user.
NO_CONTAINERS: Final = (
    "this node has a peers file (--static), so it has no containers and no addresses for the host; "
    "launch it without --static for those"
)
