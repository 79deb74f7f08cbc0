x-app: &app
  build: ./app
  environment:
    PGHOST: db
    PGUSER: postgres
    PGPASSWORD: ${DB_PASSWORD}
    TITLE: ${TITLE:-Notes}

services:
  proxy:
    image: nginx:1
    restart: unless-stopped
    ports:
      - "8080:80"
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    depends_on:
      - app

  app:
    <<: *app
    restart: unless-stopped
    depends_on:
      setup:
        condition: service_completed_successfully
      redis:
        condition: service_started

  worker:
    <<: *app
    command: python notes.py work
    depends_on:
      - db
      - redis

  setup:
    <<: *app
    command: python notes.py migrate
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres:17
    restart: always
    environment:
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes:
      - ./data:/var/lib/postgresql/data
      - ./schema.sql:/docker-entrypoint-initdb.d/schema.sql:ro
    healthcheck:
      test: pg_isready -h 127.0.0.1 -U postgres
      interval: 1s
      retries: 60

  redis:
    image: redis:7
    restart: always
