"""The demo's console, from the library rich. It prints strings literally, not as markup.

By default rich turns the ``:ab:`` of a MAC address into an emoji, reads ``[udp-blocked]`` as a
style, and colours whatever looks like a number. To apply a style, print a ``rich.text.Text``.
"""

from __future__ import annotations

from typing import IO

from rich.console import Console


def literal_console(file: IO[str] | None = None, *, pipe_width: int | None = None) -> Console:
    """Return a console that writes to ``file``, or by default to standard output.

    ``pipe_width`` is the width in columns if the output is not a terminal.
    """
    console = Console(file=file, markup=False, emoji=False, highlight=False)
    if pipe_width is not None and not console.is_terminal:
        console.width = pipe_width
    return console
