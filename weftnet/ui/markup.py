"""Helpers that build HTML and SVG elements.

They escape unprintable characters, which other peers may send, and the serializer escapes markup.
"""

from __future__ import annotations

from xml.etree.ElementTree import Element, tostring

from weftnet.base.text import printable

__all__ = ["Element", "add", "html", "new", "svg"]


def new(tag: str, text: str = "", /, **attributes: object) -> Element:
    """Make an element.

    An attribute that is None or False is omitted, and one that is True gets an empty value. In an
    attribute's name, ``_`` becomes ``-``, and a trailing underscore is dropped, as in ``class_``.
    """
    element = Element(tag, _attributes(attributes))
    element.text = printable(text) or None
    return element


def add(parent: Element, tag: str, text: str = "", /, **attributes: object) -> Element:
    """Add a new element to ``parent``, see :func:`new`."""
    parent.append(element := new(tag, text, **attributes))
    return element


def _attributes(given: dict[str, object]) -> dict[str, str]:
    return {
        name.rstrip("_").replace("_", "-"): "" if value is True else _text(value)
        for name, value in given.items()
        if value is not None and value is not False
    }


def _text(value: object) -> str:
    """Return a value as text. A float is rounded to one decimal place, and ".0" is dropped."""
    return f"{value:.1f}".removesuffix(".0") if isinstance(value, float) else printable(str(value))


def html(page: Element) -> str:
    """Return a whole page as text."""
    return f"<!doctype html>\n{tostring(page, encoding='unicode', method='html')}\n"


def svg(picture: Element) -> str:
    """Return a picture as the text of a standalone SVG file."""
    return f"{tostring(picture, encoding='unicode')}\n"
