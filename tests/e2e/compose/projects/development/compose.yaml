services:
  web:
    build: .
    init: true
    ports:
      - "8000:8000"
    environment:
      DEBUG: ${DEBUG}
    volumes:
      - .:/app
      - /app/vendor
    depends_on: [cache]

  cache:
    image: redis:7
    command: redis-server --appendonly yes
    volumes:
      - cache:/data

  shell:
    image: busybox:1
    stdin_open: true
    tty: true
    stop_grace_period: 1s
    working_dir: /src
    volumes:
      - .:/src

volumes:
  cache:
