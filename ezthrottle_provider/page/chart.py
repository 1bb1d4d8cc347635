"""The chart of the first screen, as SVG."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from ezthrottle_provider.monitor.background import give_way

from .html import Element, element

if TYPE_CHECKING:
    from ezthrottle_provider.monitor.history import ChartPoint

__all__ = ["chart"]

_SPANS_S: Final = {60: "a minute", 120: "2 minutes", 300: "5 minutes", 600: "10 minutes"}
_WIDTH: Final = 120
_HEIGHT: Final = 100.0
_FEW: Final = 8  # requests do not fill the chart
_POINTS_AT_ONCE: Final = 100


def chart(points: Sequence[ChartPoint], slots: int | None, now: float, marks: Sequence[tuple[float, str]]) -> Element:
    """Return the requests of the last minutes: those that run, and on top of them those that wait.

    ``marks`` are changes, each with its age in seconds.
    """
    running, waiting, refused = ([0.0] * (_WIDTH + 1) for _ in range(3))
    age_s = now - points[0].at if points else 0.0
    span_s = next((span_s for span_s in _SPANS_S if age_s <= span_s), max(_SPANS_S))
    step_s = max(1.0, span_s / _WIDTH)
    width = int(span_s / step_s)
    for number, point in enumerate(points):
        if number % _POINTS_AT_ONCE == 0:
            give_way()
        place = width - int((now - point.at) // step_s)
        if 0 <= place <= width:  # no ``max``: there are 600 points, and this is most of the work
            if point.running > running[place]:
                running[place] = point.running
            if point.waiting > waiting[place]:
                waiting[place] = point.waiting
            refused[place] += point.refused
    running, waiting, refused = running[: width + 1], waiting[: width + 1], refused[: width + 1]
    top = max(1.25 * (slots or _FEW), *(a + b for a, b in zip(running, waiting, strict=True)))
    both = [a + b for a, b in zip(running, waiting, strict=True)]
    most_refused = max(refused)
    marks = [mark for mark in marks if mark[0] <= span_s]
    line = f"{_HEIGHT - _HEIGHT * (slots or 0) / top:.1f}"
    text = (
        f"{_SPANS_S[span_s]}: at most {max(waiting):.0f} requests waited and {max(running):.0f} ran at once; "
        f"{sum(refused):.0f} were refused"
    )
    return element(
        "figure",
        element(
            "svg",
            element("path", d=_area(both, top), class_="waiting"),
            element("path", d=_area(running, top), class_="running"),
            element("line", x1=0, x2=width, y1=line, y2=line, class_="slots") if slots else None,
            element("path", d=_bars(refused, most_refused), class_="refused") if most_refused else None,
            [
                element(
                    "path", element("title", said), d=f"M{width - age_s / step_s:.1f} 0v{_HEIGHT:.0f}", class_="mark"
                )
                for age_s, said in marks
            ],
            viewBox=f"0 0 {width} {_HEIGHT + 10:.0f}",
            preserveAspectRatio="none",
            role="img",
            aria_label=text,
        ),
        element(
            "figcaption",
            element("span", f"{_SPANS_S[span_s]} ago"),
            element(
                "span",
                element("span", "running", class_="key running"),
                element("span", "waiting", class_="key waiting"),
                element("span", f"{slots} slots", class_="key slots") if slots else None,
                element("span", "refused", class_="key refused") if most_refused else None,
                element("span", "a change", class_="key mark") if marks else None,
                class_="keys",
            ),
            element("span", "now"),
        ),
        class_="chart",
    )


def _area(values: Sequence[float], top: float) -> str:
    heights = (f"L{place} {_HEIGHT - _HEIGHT * value / top:.1f}" for place, value in enumerate(values))
    return f"M0 {_HEIGHT:.0f}{''.join(heights)}L{len(values) - 1} {_HEIGHT:.0f}Z"


def _bars(counts: Sequence[float], most: float) -> str:
    return "".join(
        f"M{place} {_HEIGHT + 2:.0f}h.8v{3 + 5 * count / most:.1f}h-.8z" for place, count in enumerate(counts) if count
    )
