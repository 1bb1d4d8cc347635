"""Plans are rows in a database. An expired one has a quota of 0, until it is changed."""

import sqlite3
from contextlib import closing

from flask import Flask

from ezthrottle_provider import Customer
from flask_ezthrottle import FairQueue

with closing(sqlite3.connect("shop.db")) as db, db:
    db.execute("CREATE TABLE accounts (id, key, weekly)")
    db.execute("INSERT INTO accounts VALUES (1, 'key-of-anna', 2), (2, 'key-of-ben', 0)")


def customer_of(key):
    with closing(sqlite3.connect("shop.db")) as db:
        account_id, weekly = db.execute("SELECT id, weekly FROM accounts WHERE key = ?", [key]).fetchone()
    return Customer(account_id, quota=f"{weekly}/week")


def statuses_of(key):
    return [app.test_client().get("/items", headers={"x-api-key": key}, buffered=True).status_code for _ in range(3)]


app = Flask(__name__)
provider = FairQueue(app, resolve=customer_of).provider_of(app)
app.get("/items")(lambda: "items")
print("anna", statuses_of("key-of-anna"), [(one.used, one.left) for one in provider.usage(1)])
print("ben", statuses_of("key-of-ben"))

with closing(sqlite3.connect("shop.db")) as db, db:
    db.execute("UPDATE accounts SET weekly = 100 WHERE id = 2")
provider.change(customer_of("key-of-ben"))
print("ben, upgraded", statuses_of("key-of-ben"))
