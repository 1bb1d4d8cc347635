"""Each e-mail address has two logins an hour, whichever IP address tries it."""

from flask import Flask, request

from ezthrottle_provider import take_quota
from flask_ezthrottle import FairQueue

app = Flask(__name__)
FairQueue(app, identify="ip")


@app.post("/login")
def login():
    take_quota(request, {"logins": 1}, key=request.form["email"].strip().lower(), quota="2/hour")
    return "welcome"


for number, email in enumerate(["ada@example.com", "Ada@example.com", "ada@example.com", "ben@example.com"]):
    address = {"REMOTE_ADDR": f"192.0.2.{number + 1}"}
    with app.test_client().post("/login", data={"email": email}, environ_base=address) as response:
        print(email, response.status_code, "Retry-After" in response.headers)
