# An ordinary Swarm stack file. Nothing in it may be specific to orch.
version: "3.8"

services:
  traefik:
    image: traefik:assembled
    command:
      - --entrypoints.web.address=:80
      - --providers.file.filename=/etc/traefik/routes.yml
      - --global.checknewversion=false
      - --ping
    configs:
      - source: routes
        target: /etc/traefik/routes.yml
    ports: ["8080:80"]
    networks: [front]
    healthcheck:
      test: ["CMD", "traefik", "healthcheck", "--ping"]
      interval: 5s
      start_period: 2m
    deploy:
      mode: global
      placement:
        constraints: [node.role == manager]

  web: &web
    image: nginx:assembled
    environment:
      GREETING: hello
    configs:
      - source: site
        target: /etc/nginx/templates/default.conf.template
    networks: [front]
    deploy:
      placement:
        constraints: [node.role == worker]

  hardened:
    <<: *web
    environment:
      GREETING: unprivileged
    user: nginx
    read_only: true
    cap_drop: [ALL]
    volumes:
      - /etc/nginx/conf.d
      - /var/lib/nginx
      - {type: tmpfs, target: /tmp}

  mysql:
    image: mysql:assembled
    command: --performance-schema=OFF --innodb-redo-log-capacity=8M
    environment:
      MYSQL_DATABASE: shop
      MYSQL_USER: shop
      MYSQL_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    configs: &schema
      - source: schema
        target: /docker-entrypoint-initdb.d/schema.sql
    cap_add: [SYS_NICE]
    volumes: ["mysql:/var/lib/mysql"]
    networks: [back]
    stop_grace_period: 1m
    healthcheck:
      test: ["CMD", "mysqladmin", "ping", "-h", "127.0.0.1"]
      interval: 5s
      start_period: 5m
    deploy: &with-its-data
      placement:
        constraints: [node.role == manager]

  postgres:
    image: postgres:assembled
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres
    secrets:
      - {source: password, target: postgres, mode: 0400}
    configs: *schema
    volumes:
      - postgres:/var/lib/postgresql/data
      - {type: tmpfs, target: /dev/shm, tmpfs: {size: 134217728}}
    networks: [back]
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h localhost -U postgres"]
      interval: 5s
      start_period: 5m
    deploy: *with-its-data

  redis:
    image: redis:assembled
    command: --save 3600 1 --logfile /dev/stdout
    sysctls:
      net.core.somaxconn: 1024
    ulimits:
      nofile: {soft: 2048, hard: 4096}
    volumes: ["redis:/data"]
    networks: [back]
    healthcheck:
      test: redis-cli ping | grep PONG
      interval: 5s
    deploy: *with-its-data

networks:
  front:
    driver: overlay
  back:
    driver: overlay
    internal: true

volumes:
  mysql:
  postgres:
  redis:

secrets:
  password:
    file: ./password.txt

configs:
  routes:
    file: ./routes.yml
  schema:
    file: ./schema.sql
  site:
    file: ./site.conf.template
