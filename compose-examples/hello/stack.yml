# Three replicas of a small web server behind one published port:
#
#   orch deploy stack.yml && curl http://127.0.0.1:8080/
name: hello

services:
  web:
    image: hello-web:1
    build:
      context: .
      additional_contexts:
        host: /usr  # for busybox (package busybox-static), so that no registry is needed
    ports:
      - "8080:8080"
    healthcheck:
      test: ["CMD", "/bin/wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/health.txt"]
      interval: 5s
      timeout: 2s
      start_period: 2s
      retries: 3
    stop_grace_period: 5s
    deploy:
      replicas: 3
      resources:
        limits:
          memory: 32M
