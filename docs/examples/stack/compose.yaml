# An example shop. To deploy it, see "Deploy the example stack" in docs/guides/example-stack.md.
#
#   proxy (nginx) -> web (Node.js, WebSockets) -> app (gunicorn) -> orders (gRPC) -> db (PostgreSQL)
#
# A job creates the database's tables. A worker, which `app` wakes up through Redis, reports each order to an HTTP
# endpoint outside the cluster. The servers stop as their libraries do by default, unless you add graceful.yaml.
version: "3.8"

services:
  proxy:
    image: shop/nginx:1
    ports: ["8080:80"]
    networks: [front]
    configs:
      - source: nginx
        target: /etc/nginx/nginx.conf
    healthcheck:
      test: curl -fs http://127.0.0.1/health
      interval: 2s
    deploy:
      replicas: 2
      update_config: {order: start-first}

  web:
    image: shop/app:${RELEASE:-1}
    command: node web.js
    networks: [front]
    healthcheck:
      test: curl -fs http://127.0.0.1:3000/health
      interval: 2s
      start_period: 1m
    deploy:
      replicas: 2
      update_config: {order: start-first}

  app:
    image: shop/app:${RELEASE:-1}
    networks: [front, back]
    # With the default of 2 seconds, a short stall of `web` or `app` makes gunicorn close connections that `web` still uses.
    environment: {GUNICORN_CMD_ARGS: --keep-alive=75}
    healthcheck:
      test: curl -fs http://127.0.0.1:8000/health
      interval: 2s
      start_period: 1m
    deploy:
      replicas: 3
      update_config: {order: start-first}

  orders:
    image: shop/app:${RELEASE:-1}
    command: python3 orders.py
    networks: [back]
    secrets: [db-password]
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/50051"]
      interval: 2s
      start_period: 1m
    deploy:
      replicas: 3
      update_config: {order: start-first}

  migrate:
    image: shop/app:${RELEASE:-1}
    command: python3 migrate.py
    networks: [back]
    secrets: [db-password]
    deploy:
      mode: replicated-job
      restart_policy: {condition: none}

  worker:
    image: shop/app:${RELEASE:-1}
    command: python3 worker.py
    init: true
    networks: [back]
    secrets: [db-password]
    environment:
      # Any URL that the nodes can reach. The default is the client machine of a lab.
      REPORT_URL: ${REPORT_URL:-http://192.0.2.200:9000/}
    deploy:
      replicas: 2

  cache:
    image: shop/redis:7
    networks: [back]
    healthcheck:
      test: redis-cli ping
      interval: 2s
    deploy:
      update_config: {order: start-first}

  db:
    image: shop/postgres:15
    networks: [back]
    secrets: [db-password]
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db-password
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: pg_isready -h 127.0.0.1
      interval: 2s
      # A database that is replaced during its first start stays half initialised.
      start_period: 5m
    deploy:
      # The volume exists on only one node, so the task must run there.
      placement:
        constraints: [node.labels.data == yes]

networks:
  front:
  back:

volumes:
  data:

secrets:
  db-password:
    external: true

configs:
  nginx:
    # Configs are immutable, so each release creates a config with a new name.
    name: nginx-${RELEASE:-1}
    file: nginx.conf
