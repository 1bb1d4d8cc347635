# The shop with this checkout's library. In the checkout's root:
#
#   docker build -f examples/fleet/Dockerfile -t shop .
FROM python:3.15-slim

COPY pyproject.toml README.md LICENSE /src/
COPY ezthrottle_provider /src/ezthrottle_provider
COPY integrations /src/integrations
RUN pip install --no-cache-dir "/src[redis]" asyncpg fastapi pyjwt "sqlalchemy[asyncio]" "uvicorn[standard]"

WORKDIR /srv
COPY examples/fleet/app.py examples/fleet/tokens.py examples/fleet/ezthrottle.toml ./
ENV EZTHROTTLE_CONFIG=ezthrottle.toml

# This is nobody. Kubernetes needs the number to see that it is not root.
USER 65534

# One worker in each container. When it is stopped, its running and queued requests have 20 seconds to finish.
CMD ["uvicorn", "app:app", "--host", "0.0.0.0", "--port", "8000", "--timeout-graceful-shutdown", "20"]
