# A list of notes. docs/guides/compose.md runs it on three laptops.
name: notes

x-database-client: &database-client
  PGHOST: db
  PGUSER: postgres
  PGPASSWORD: ${DB_PASSWORD:-correct-horse}

services:
  web:
    image: nginx:1
    ports: ["8080:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [api]

  api:
    build: ./api
    environment: *database-client
    init: true
    healthcheck:
      test: [CMD, busybox, wget, -qO-, "http://127.0.0.1:3000/version"]
    depends_on:
      migrate: {condition: service_completed_successfully}
      cache: {condition: service_started}

  migrate:
    image: postgres:17
    command: [psql, -c, "create table if not exists notes (text text primary key, id serial)"]
    environment: *database-client
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD:-correct-horse}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck:
      test: pg_isready -h 127.0.0.1 -U postgres

  cache:
    image: redis:7
    volumes: ["./cache:/data"]

volumes:
  data:
