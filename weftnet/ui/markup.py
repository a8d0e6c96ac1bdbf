"""Elements of HTML and SVG. Whatever text they hold stays text: the serializer escapes it."""

from __future__ import annotations

from xml.etree.ElementTree import Element, SubElement, tostring

__all__ = ["Element", "add", "html", "new", "svg"]


def new(tag: str, text: str = "", /, **attributes: object) -> Element:
    """Make an element.

    An attribute that is None or False is left out, and one that is True has no value. In names of
    attributes ``_`` stands for ``-``, and a last one is dropped, as in ``class_``.
    """
    element = Element(tag, _attributes(attributes))
    element.text = text or None
    return element


def add(parent: Element, tag: str, text: str = "", /, **attributes: object) -> Element:
    """Add a new element to ``parent``, see :func:`new`."""
    element = SubElement(parent, tag, _attributes(attributes))
    element.text = text or None
    return element


def _attributes(given: dict[str, object]) -> dict[str, str]:
    return {
        name.rstrip("_").replace("_", "-"): "" if value is True else _text(value)
        for name, value in given.items()
        if value is not None and value is not False
    }


def _text(value: object) -> str:
    """Return a value as text; coordinates have one digit after the point, or none."""
    return f"{value:.1f}".removesuffix(".0") if isinstance(value, float) else str(value)


def html(page: Element) -> str:
    """Return a whole page as text."""
    return f"<!doctype html>\n{tostring(page, encoding='unicode', method='html')}\n"


def svg(picture: Element) -> str:
    """Return a picture as the text of a file of its own."""
    return f"{tostring(picture, encoding='unicode')}\n"
