"""Methods that ``Provider`` had in version 0.3.0. They were never documented, but programs call them."""

from __future__ import annotations

import warnings

from ezthrottle_provider.errors import Problem
from ezthrottle_provider.instrumentation import Event

from .reporting import Reporter


class DeprecatedMethods:
    """A base class of ``Provider``. Each method issues a ``DeprecationWarning``."""

    reporter: Reporter

    def report(self, event: Event) -> None:
        """Log an event, and pass it to the hooks. Deprecated."""
        _warn_of("report")
        self.reporter.report(event)

    def report_failure(self, where: str, error: Exception) -> None:
        """Report an exception as a ``LimiterFailed`` event. Deprecated."""
        _warn_of("report_failure")
        self.reporter.report_failure(where, error)

    def warn(self, warning: Problem) -> None:
        """Report a config warning as a ``Hinted`` event. Deprecated."""
        _warn_of("warn")
        self.reporter.warn(warning)

    def warn_once(self, id_: str, text: str) -> None:
        """Report a text as a ``Hinted`` event, unless it has been reported before. Deprecated."""
        _warn_of("warn_once")
        self.reporter.warn_once(id_, text)


def _warn_of(method: str) -> None:
    text = f"Provider.{method} is deprecated: use your own logger, and provider.hooks.emit to reach the hooks"
    warnings.warn(text, DeprecationWarning, stacklevel=3)
