services:
  traefik:
    image: traefik:3.5.2
    ports: ["80:80", "443:443"]
    deploy:
      replicas: 3
      placement:
        constraints: [node.role == manager]
      resources:
        limits: {memory: 64M}
