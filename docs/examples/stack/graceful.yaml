# Applies the shutdown recipes of docs/guides/shutdown.md to compose.yaml, so that updates lose no requests.
version: "3.8"

services:
  proxy:
    command: [nginx, -g, "daemon off; worker_shutdown_timeout 5s;"]
    deploy:
      labels: {mesh.drain: 1s}

  web:
    environment: {GRACEFUL: "yes"}
    deploy:
      labels: {mesh.drain: 1s}

  app:
    environment: {GUNICORN_CMD_ARGS: --keep-alive=0}

  orders:
    environment: {GRACEFUL: "yes"}
