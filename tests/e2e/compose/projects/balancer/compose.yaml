services:
  haproxy:
    image: haproxy:2
    restart: always
    ports:
      - "8080:8080"
    volumes:
      - ./haproxy:/usr/local/etc/haproxy:ro
    depends_on: [web]

  web:
    build:
      context: web
      args:
        THEME: ${THEME}
    restart: always
    init: true
    deploy:
      replicas: 2

  maintenance:
    image: busybox:1
    command: httpd -f
    restart: always
    init: true
    ports:
      - "8082:80"
