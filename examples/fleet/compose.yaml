# Three servers of the shop behind nginx, with PostgreSQL and Redis. README.md has the commands.

services:
  nginx:
    image: nginx:1.28-alpine
    ports: ["127.0.0.1:8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    networks: [outside, inside]
    depends_on:
      api: { condition: service_healthy }

  api:
    build: { context: ../.., dockerfile: examples/fleet/Dockerfile }
    deploy: { replicas: 3 }
    environment:
      DATABASE_URL: postgresql+asyncpg://postgres:${POSTGRES_PASSWORD:?see README.md}@postgres:5432/postgres
      JWT_SECRET: ${JWT_SECRET:?see README.md}
      REDIS_URL: redis://redis:6379/0
      EZTHROTTLE_SECRET: ${EZTHROTTLE_SECRET:?see README.md}
    networks: [inside]
    depends_on:
      postgres: { condition: service_healthy }
      redis: { condition: service_healthy }
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/health')"]
      interval: 5s
      start_period: 30s
    stop_grace_period: 30s # longer than uvicorn's in the Dockerfile

  postgres:
    image: postgres:17-alpine
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?see README.md}
    volumes: ["./schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro"]
    networks: [inside]
    shm_size: 256mb # for parallel queries
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1"] # it listens there only after schema.sql has run
      interval: 2s
      start_period: 60s

  redis:
    image: redis:7-alpine
    networks: [inside]
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 2s

networks:
  outside:
  inside: # within trusted_proxies of ezthrottle.toml
    internal: true
    ipam:
      config: [{ subnet: 10.213.0.0/24 }]
