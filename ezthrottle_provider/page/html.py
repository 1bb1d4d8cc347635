"""Elements of a page, and the tables, lists and forms that are made of them.

Text is always escaped; only what ``element`` made is taken as it is. To make one may end in a pause, in which requests
go on (``monitor/background.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Final, TypeAlias
from urllib.parse import quote

from ezthrottle_provider.monitor.background import give_way
from ezthrottle_provider.monitor.moments import printable

__all__ = [
    "HOLE",
    "Actions",
    "Content",
    "Element",
    "Template",
    "cell",
    "element",
    "fact_list",
    "fragment",
    "quoted",
    "table",
]


class Element(str):
    """HTML that ``element`` has made."""

    __slots__ = ()


HOLE: Final = Element("\ufffc")
"""Stands in a ``Template`` for a child, or for an attribute's value."""

Content: TypeAlias = "str | int | float | Element | Iterable[Content] | None"

_EMPTY: Final = frozenset({"br", "input", "link", "meta"})  # not those of SVG, which need an end


def element(tag: str, /, *children: Content, **attributes: str | float | bool | None) -> Element:
    """Return an element. An underscore at the end of an attribute is dropped, others become dashes.

    Attributes that are None or False are left out.
    """
    give_way()
    given = "".join(
        f" {key.rstrip('_').replace('_', '-')}" + ("" if value is True else f'="{_text(value)}"')
        for key, value in attributes.items()
        if value is not None and value is not False
    )
    return Element(f"<{tag}{given}>" if tag in _EMPTY else f"<{tag}{given}>{fragment(*children)}</{tag}>")


def fragment(*children: Content) -> Element:
    """Return the children one after another."""
    return Element("".join(map(_child, children)))


class Template:
    """An element with holes. To fill them costs a twentieth of making the element, which counts in long tables."""

    def __init__(self, whole: Element) -> None:
        self._parts = whole.split(HOLE)

    def fill(self, *children: Content) -> Element:
        """Return the element with these children in its holes, in order. In attributes only text and numbers may be."""
        give_way()
        first, *others = self._parts
        pieces = [first]
        for child, part in zip(children, others, strict=True):
            pieces += (_child(child), part)
        return Element("".join(pieces))


class Actions:
    """The forms of one answer: each carries the token that only our own pages know. ``allowed`` false: no forms."""

    def __init__(self, base: str, token: str, *, allowed: bool) -> None:
        self._base = base
        self._token = token
        self.allowed = allowed

    def form(self, action: str, hidden: Mapping[str, str], *fields: Content, label: str, title: str = "") -> Element:
        """Return a form with one button; empty if actions are not allowed."""
        if not self.allowed:
            return fragment()
        given = {**hidden, "token": self._token}
        return element(
            "form",
            [element("input", type="hidden", name=name, value=value) for name, value in given.items()],
            fields,
            element("button", label, title=title or None),
            method="post",
            action=f"{self._base}/actions/{action}",
            class_="action",
        )


def cell(label: str, content: Content, class_: str = "number") -> Element:
    return element("td", content, data_label=label, class_=class_)


def table(title: str, names: Sequence[str], rows: Sequence[Element], *, hint: Content = None) -> Element:
    """Return a table under a title; the name of a column of numbers ends with ``|``."""
    heads = [element("th", name.rstrip("|"), scope="col", class_="number" if "|" in name else None) for name in names]
    return element(
        "section",
        element("h2", title),
        element(
            "table",
            element("thead", element("tr", heads)),
            element("tbody", rows),
        ),
        element("p", hint, class_="hint") if hint else None,
    )


def fact_list(facts: Iterable[tuple[str, Content]]) -> Element:
    return element(
        "dl", [element("div", element("dt", name), element("dd", value)) for name, value in facts], class_="facts"
    )


def quoted(text: str) -> str:
    return quote(text, safe="", errors="replace")


def _child(child: Content) -> str:
    if child is None:
        return ""
    if isinstance(child, Element):
        return child
    if isinstance(child, str):
        return _text(child)
    if isinstance(child, int | float):
        return str(child)
    return "".join(map(_child, child))


def _text(value: str | float) -> str:
    return escape(printable(str(value)))  # a lone surrogate, of a header that is no text, could not be encoded
