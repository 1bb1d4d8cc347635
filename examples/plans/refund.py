"""A support script that refunds requests: python examples/plans/refund.py CUSTOMER_ID REQUESTS."""

import sys
from pathlib import Path

from ezthrottle_provider import Provider

customer_id, requests = map(int, sys.argv[1:])
provider = Provider(config=Path(__file__).with_name("ezthrottle.toml"))
provider.credit(customer_id, requests)

for quota in provider.usage(customer_id):
    print(f"{quota.left} of {quota.amount} {quota.unit} are left")
