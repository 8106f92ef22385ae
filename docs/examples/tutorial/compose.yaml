services:
  web:
    image: notes:${VERSION:-1}
    secrets: [db-password]
    labels:
      mesh.https: notes.example.com:8000
    healthcheck:
      test: curl -fs http://localhost:8000/health
    deploy:
      replicas: 3

  db:
    image: postgres:15
    secrets: [db-password]
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db-password
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -h localhost
    deploy:
      placement:
        constraints: [node.labels.db == yes]

volumes:
  data:

secrets:
  db-password:
    external: true
