"""A login in FastAPI: five tries a minute for an address, and ten an hour for the e-mail address that is tried.

Start it:   uvicorn --app-dir examples/login fastapi_login:app
Try it:     curl -i -d email=ada@example.com -d password=guess http://127.0.0.1:8000/login

The sixth try gets a 429. So does the eleventh for ada within an hour, whichever address sends it.
"""

from pathlib import Path
from urllib.parse import parse_qsl

from fastapi import FastAPI, HTTPException, Request
from users import has_password

from ezthrottle_provider import take_quota_async
from starlette_ezthrottle import FairQueueMiddleware

__all__ = ["app"]

app = FastAPI()
app.add_middleware(FairQueueMiddleware, config=Path(__file__).with_name("ezthrottle.toml"))


@app.post("/login")
async def login(request: Request) -> dict[str, str]:
    # With python-multipart installed, the fields can be ``Form`` parameters.
    form = dict(parse_qsl((await request.body()).decode(errors="replace")))
    email = form.get("email", "").strip().lower()
    await take_quota_async(request, {"logins": 1}, key=email, quota="10/hour")  # raises if it is used up
    if not has_password(email, form.get("password", "")):
        raise HTTPException(401)
    return {"user": email}
