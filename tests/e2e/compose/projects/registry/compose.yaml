services:
  registry:
    image: registry:2
    restart: always
    user: "1000:1000"
    ports:
      - "5000:5000"
    environment:
      REGISTRY_LOG_LEVEL: ${LOG_LEVEL}
    volumes:
      - ./config.yml:/etc/docker/registry/config.yml:ro
      - ./data:/var/lib/registry

  browser:
    build: browser
    restart: always
    init: true
    user: "1000"
    volumes:
      - type: bind
        source: ./data/docker
        target: /www/storage
        read_only: true

  backup:
    image: busybox:1
    restart: always
    init: true
    command: sh -c 'while tar -cf /backups/registry.tar -C /data docker/README; do sleep 3600; done'
    volumes:
      - ./data:/data:ro
      - ./backups:/backups
