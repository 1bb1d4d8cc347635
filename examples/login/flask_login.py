"""A login in Flask: five tries a minute for an address, and ten an hour for the e-mail address that is tried.

Start it:   gunicorn --chdir examples/login -k gunicorn_ezthrottle.FairWorker --threads 8 flask_login:app
Try it:     curl -i -d email=ada@example.com -d password=guess http://127.0.0.1:8000/login

The sixth try gets a 429. So does the eleventh for ada within an hour, whichever address sends it.
"""

from pathlib import Path

from flask import Flask, abort, request
from users import has_password

from ezthrottle_provider import take_quota
from flask_ezthrottle import FairQueue

__all__ = ["app"]

app = Flask(__name__)
FairQueue(app, config=Path(__file__).with_name("ezthrottle.toml"))


@app.post("/login")
def login() -> dict[str, str]:
    email = request.form.get("email", "").strip().lower()
    take_quota(request, {"logins": 1}, key=email, quota="10/hour")  # raises if it is used up
    if not has_password(email, request.form.get("password", "")):
        abort(401)
    return {"user": email}
