# Three gunicorn servers of an API behind one nginx. Through Redis they act as one: a customer has one share, wherever its requests arrive.
#
# Start it:     cd examples/compose
#               export EZTHROTTLE_SECRET=$(openssl rand -hex 32)
#               docker compose up --build --detach --wait
# bob floods:   curl -sZ --parallel-max 200 -o /dev/null -H 'authorization: Bearer demo-key-of-bob' \
#                    'http://127.0.0.1:8080/items/[1-20000]' 2> /dev/null &
# ada asks:     curl -i -w '\n%{time_total} s\n' -H 'authorization: Bearer demo-key-of-ada' http://127.0.0.1:8080/items/1
# All of them:  docker compose exec api ezthrottle status      (or top)
# End it:       docker compose down
#
# An item takes 0.02 s, and so it does for ada while bob waits for himself. X-EZTHROTTLE-RPS tells each of them its pace.

services:
  nginx:
    image: nginx:1.28-alpine
    ports: ["127.0.0.1:8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    networks: [outside, inside]
    depends_on:
      api: { condition: service_healthy }

  api:
    build: { context: ../.., dockerfile: examples/compose/Dockerfile }
    deploy: { replicas: 3 }
    environment:
      REDIS_URL: redis://redis:6379/0
      EZTHROTTLE_SECRET: ${EZTHROTTLE_SECRET:?is not set, see the first lines of compose.yaml}
    networks: [inside]
    depends_on:
      redis: { condition: service_healthy }
    healthcheck:
      test: ["CMD", "python", "-c", "import socket; socket.create_connection(('127.0.0.1', 8000), 1)"]
      interval: 2s

  redis:
    image: redis:7-alpine
    command: [redis-server, --save, ""] # nothing in it is worth keeping
    networks: [inside]
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 2s

networks:
  outside:
  inside: # ezthrottle.toml trusts who connects from here, which is nginx alone
    internal: true
    ipam:
      config: [{ subnet: 172.31.255.0/24 }]
