"""Writes a file into ./invoices for each customer and month that has ended: python examples/paid_api/invoices.py.

Run it daily, as the app's user and with its environment variables. If usage is missing, it fails and writes nothing.
"""

from datetime import UTC, date, datetime, timedelta
from itertools import groupby
from pathlib import Path
from time import time

from ezthrottle_provider import Provider

provider = Provider(config=Path(__file__).with_name("ezthrottle.toml"))
# This day has begun in every time zone.
today: date = (datetime.fromtimestamp(time(), UTC) - timedelta(hours=12)).date()
folder = Path("invoices")
folder.mkdir(exist_ok=True)

# A customer that has changed its plan has a row for each.
for (month, customer), group in groupby(provider.report(), key=lambda row: (row.month, row.customer)):
    rows = list(group)
    if not customer.startswith("id:"):
        continue
    last_day = max(row.last_day for row in rows)
    total = sum(row.amount for row in rows)
    if last_day >= today:
        print(f"{customer} owes {total} so far, in its month until {last_day}")
        continue

    text = [f"{customer}, {min(row.first_day for row in rows)} to {last_day}"]
    for row in rows:
        text += [
            f"{row.tier}: {line.used} {line.unit}, {line.over_quota} over at {line.price} = {line.amount}"
            for line in row.lines
        ]
    file = folder / f"{month}-{customer.removeprefix('id:')}.txt"
    file.write_text("\n".join([*text, f"total: {total}", ""]), encoding="utf-8")
    print(f"wrote {file}")
