services:
  wiki:
    build: wiki
    container_name: company-wiki
    restart: unless-stopped
    init: true
    env_file: wiki.env
    environment:
      SEARCH_URL: http://intranet-search-1
      EMPTY: ""
      UNSET:
    ports:
      - "8080:80"
    links:
      - store:sessions
    extra_hosts:
      - mail.example.com:192.0.2.25
    secrets: [admin_password]
    configs:
      - source: motd
        target: /www/motd
    tmpfs: /scratch
    networks: [front, back]

  store:
    image: redis:7
    hostname: keyvalue
    restart: unless-stopped
    networks:
      back:
        aliases: [redis.internal]

  search:
    image: busybox:1
    command: httpd -f
    restart: unless-stopped
    init: true
    networks: [front]

  statistics:
    image: busybox:1
    command: httpd -f
    init: true
    profiles: [extras]
    networks: [front]

  debugger:
    image: busybox:1
    profiles: [debug]

networks:
  front:
  back:
    internal: true

secrets:
  admin_password:
    file: ./admin_password.txt

configs:
  motd:
    file: ./motd.txt
