services:
  nginx:
    image: nginx:1
    restart: unless-stopped
    ports:
      - "8080:80"
      - "8443:443"
    volumes:
      - ./nginx:/etc/nginx/conf.d:ro
      - ./certbot/conf:/etc/letsencrypt:ro
      - ./certbot/www:/var/www/certbot:ro
    depends_on:
      issue:
        condition: service_completed_successfully

  issue:
    image: alpine/openssl:3
    entrypoint: [/issue.sh, example.com]
    volumes:
      - ./issue.sh:/issue.sh:ro
      - ./certbot/conf:/etc/letsencrypt

  renew:
    build: renew
    restart: unless-stopped
    init: true
    environment:
      TOKEN: ${TOKEN}
    volumes:
      - ./certbot/conf:/etc/letsencrypt
      - ./certbot/www:/var/www/certbot

  # Nothing waits for this service, and it has no restart policy.
  announce:
    image: busybox:1
    command: sh -c 'echo ran >>/log/announcements'
    volumes:
      - ./certbot/www:/log
