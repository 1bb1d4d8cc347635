# The FastAPI example with this checkout's library, hence built from the checkout's root, as compose.yaml does.
# For an app of your own, change the files that are copied into /srv.
FROM python:3.13-slim

COPY pyproject.toml hatch_build.py README.md LICENSE /src/
COPY ezthrottle_provider /src/ezthrottle_provider
COPY integrations /src/integrations
RUN pip install --no-cache-dir "/src[fast,redis,starlette]" fastapi httptools uvicorn

WORKDIR /srv
COPY examples/fastapi_app/*.py examples/compose/ezthrottle.toml ./
USER nobody

# The client's address is told by trusted_proxies and client_header, so the server is not to believe another header.
CMD ["uvicorn", "--host", "0.0.0.0", "--port", "8000", "--no-proxy-headers", "app:app"]
