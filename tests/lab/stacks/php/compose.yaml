name: site
services:
  web:
    image: site/nginx:1
    ports: ["8080:80"]
    volumes:
      - ./nginx:/etc/nginx/sites-enabled:ro
      - uploads:/var/www/uploads:ro
    depends_on: [php]
  php:
    image: site/php:8
    volumes:
      - ./app:/var/www/app:ro
      - uploads:/var/www/uploads
    depends_on:
      db: {condition: service_healthy}
  db:
    image: site/postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes:
      - ./data:/var/lib/postgresql/data
      - ./initdb:/docker-entrypoint-initdb.d:ro
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, timeout: 1m, start_period: 5m}
volumes:
  uploads:
secrets:
  password: {file: ./password}
