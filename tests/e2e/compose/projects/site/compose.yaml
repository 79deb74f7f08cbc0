services:
  web:
    image: nginx:1
    restart: unless-stopped
    ports:
      - "8080:80"
    environment:
      - CONTACT=${CONTACT}
    volumes:
      - ./public:/usr/share/nginx/html:ro
      - ./site.conf.template:/etc/nginx/templates/default.conf.template

  preview:
    build: ./drafts
    init: true
    ports:
      - "127.0.0.1:8081:80"
