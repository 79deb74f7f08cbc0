# A Compose project as its author has written it for a laptop. test_first_hour.py adds only the domain.
services:
  web:
    build: .
    restart: unless-stopped
    ports: ["8000:8000"]
    environment:
      DB_PASSWORD: ${DB_PASSWORD}
    depends_on:
      db: {condition: service_healthy}
  db:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    healthcheck:
      test: [CMD, pg_isready]
      interval: 10s
    volumes: [data:/var/lib/postgresql/data]
volumes:
  data:
