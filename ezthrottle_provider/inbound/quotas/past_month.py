"""Refunds usage of a month that has ended. No counter knows that month, so its invoice says what there is."""

from msgspec.structs import replace

from ezthrottle_provider.ledger.usage import MONTHS_AROUND, History, Row, add_months, encode_terms

from .invoicing import Invoicing
from .periods import period_of


class PastMonth:
    """That of one account. ``ends`` is 0 if it has no usage."""

    def __init__(self, history: History, account: str, month: str) -> None:
        months = [add_months(month, offset) for offset in range(-MONTHS_AROUND, MONTHS_AROUND + 1)]
        self._account = account
        self._month = month
        self._segments = history.segments([account], months).get(account, [])
        lines = Invoicing([], (), by_day=False).lines_of(self._segments)
        self._lines = [(key.unit, line) for key, line in lines.items() if key.month == month]
        self._periods = [running.period for _, line in self._lines for running in line.periods]
        self.ends = max((period.ends for period in self._periods), default=0.0)

    def refund(self, unit: str, amount: int) -> Row:
        """Return the row that follows the last usage in a unit. Raises ``ValueError`` if that has less left."""
        lines = [line for line_unit, line in self._lines if line_unit == unit]
        left = sum(line.used - line.refunded for line in lines)
        if left < amount:
            raise ValueError(f"{self._account} has {max(0, left)} {unit} in {self._month}, so nothing was refunded")

        starts = min(period.starts for period in self._periods)
        of_month = [one for one in self._segments if one.unit == unit and starts <= one.since < self.ends]
        last = next(one for one in reversed(of_month) if not one.terms.is_refund)
        day = period_of(last.since, "1 day", (last.terms.timezone, 1))
        terms = encode_terms(replace(last.terms, is_refund=True))
        # The overage of a short quota is stored, and does not follow from a total.
        over = 0 if last.terms.span else min(amount, sum(line.over for line in lines))
        at = int(min(day.ends, self.ends)) - 1
        return Row(self._account, unit, at, int(day.starts), int(day.ends), *terms, amount, -float(over))
