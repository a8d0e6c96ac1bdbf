"""The console for all output by rich, on which a string is data and never markup.

By default rich turns the ``:ab:`` of a MAC address into an emoji, takes ``[udp-blocked]`` for a
style, and colours whatever looks like a number. For a style, print a ``rich.text.Text``.
"""

from __future__ import annotations

from typing import IO

from rich.console import Console


def literal_console(file: IO[str] | None = None, *, pipe_width: int | None = None) -> Console:
    """Return a console on ``file`` or standard output; ``pipe_width`` holds without a terminal."""
    console = Console(file=file, markup=False, emoji=False, highlight=False)
    if pipe_width is not None and not console.is_terminal:
        console.width = pipe_width
    return console
