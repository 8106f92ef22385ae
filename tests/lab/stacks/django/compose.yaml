# An application as it is written for `docker compose`. The route of nginx must remain its only setting for mesh.
name: gallery

x-app: &app
  image: gallery/app:${RELEASE:-1}
  restart: unless-stopped
  secrets: [db_password]
  volumes:
    - uploads:/srv/uploads
  depends_on:
    db: {condition: service_healthy}
    redis: {condition: service_started}
    migrate: {condition: service_completed_successfully}

services:
  nginx:
    image: gallery/nginx:1
    restart: unless-stopped
    labels: {mesh.http: "gallery.example.com:80"}
    volumes:
      - ./nginx:/etc/nginx/sites-enabled:ro
      - uploads:/srv/uploads:ro
    depends_on: [web]

  web:
    <<: *app
    secrets: [db_password, api_key]
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request as it; it.urlopen('http://127.0.0.1:8000/version')"]
      interval: 5s
      timeout: 10s
      retries: 3
      start_period: 30s

  worker:
    <<: *app
    command: celery --app gallery.tasks worker --concurrency 2
    stop_grace_period: 10m

  migrate:
    image: gallery/app:${RELEASE:-1}
    command: python3 -m django migrate
    secrets: [db_password]
    depends_on:
      db: {condition: service_healthy}

  redis:
    image: gallery/redis:7
    restart: unless-stopped

  db:
    image: gallery/postgres:15
    restart: unless-stopped
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 5s, timeout: 1m, start_period: 5m}

volumes:
  database:
  uploads:

secrets:
  api_key: {file: ./secrets/api_key}
  db_password: {file: ./secrets/db_password}
