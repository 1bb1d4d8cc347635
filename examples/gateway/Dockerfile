# The gateway, before an Ollama on the same Linux machine. In the checkout's root:
#
#   docker build -f examples/gateway/Dockerfile -t ezthrottle .
#   docker run --rm -v ezthrottle:/data ezthrottle keys create anna
#   docker run --detach --network host -v ezthrottle:/data ezthrottle
#
# With the host's network, Ollama and the gateway both stay on 127.0.0.1, and only nginx (nginx.conf) is public.
FROM python:3.15-slim

COPY pyproject.toml README.md LICENSE /src/
COPY ezthrottle_provider /src/ezthrottle_provider
COPY integrations /src/integrations
RUN pip install --no-cache-dir "/src[gateway]"

# The volume keeps the config, the keys, the usage and the dashboard's token.
RUN install -d -o nobody -m 700 /data
WORKDIR /data
COPY examples/gateway/ezthrottle.toml ./
ENV EZTHROTTLE_STATE_DIR=/data
VOLUME /data
USER nobody

HEALTHCHECK CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:4100/-/healthy')"]
ENTRYPOINT ["ezthrottle"]
CMD ["gateway", "http://127.0.0.1:11434", "--keys", "--slots", "1"]
