# The API in this folder with this checkout's library, hence built from the checkout's root, as compose.yaml does.
# For an app of your own, change the files that are copied into /srv.
FROM python:3.13-slim

COPY pyproject.toml README.md LICENSE /src/
COPY ezthrottle_provider /src/ezthrottle_provider
COPY integrations /src/integrations
RUN pip install --no-cache-dir "/src[flask,gunicorn,redis]"

WORKDIR /srv
COPY examples/compose/app.py examples/compose/ezthrottle.toml ./
USER nobody

# Requests wait in their customers' queues, and eight run at once.
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "-k", "gunicorn_ezthrottle.FairWorker", "--workers", "2", "--threads", "4", "--no-control-socket", "app:app"]
