"""The reasons for closing a connection on which other code acts."""

from __future__ import annotations

import enum


class CloseReason(enum.StrEnum):
    """A reason with its text. Compare by ``is``: a peer may send the same text as its own."""

    READ_TIMEOUT = "read timeout"
    NO_RESPONSE = "gave no answer when its peer connected again"
    OURSELF = "cannot connect to ourself"
