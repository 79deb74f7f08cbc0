# Traefik terminates TLS and finds its routes in service labels. See README.md for the certificate.
name: proxy

services:
  traefik:
    image: traefik:v3.7
    command:
      - --global.checkNewVersion=false
      - --global.sendAnonymousUsage=false
      - --entrypoints.http.address=:80
      - --entrypoints.http.http.redirections.entrypoint.to=https
      - --entrypoints.https.address=:443
      - --entrypoints.https.asDefault=true
      - --entrypoints.https.http.tls=true
      - --providers.file.filename=/etc/traefik/tls.yml
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=proxy_default
      - --providers.swarm.refreshSeconds=2
    ports: ["80:80", "443:443"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock  # orch's Docker API, read-only
    configs:
      - {source: tls, target: /etc/traefik/tls.yml}
    secrets: [site-cert, site-key]
    deploy:
      placement:
        constraints: [node.role == manager]

  web:
    image: hello-web:1
    build:
      context: ../hello
      additional_contexts:
        host: /usr
    healthcheck:
      test: ["CMD", "/bin/wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/health.txt"]
      start_period: 30s
    deploy:
      replicas: 2
      update_config: {order: start-first}
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: Host(`hello.test`)
        traefik.http.services.web.loadbalancer.server.port: "8080"
        # The virtual IP follows a rolling update at once, so old tasks need not wait for Traefik's next poll.
        traefik.swarm.lbswarm: "true"

configs:
  tls: {file: tls.yml}

secrets:
  site-cert: {external: true}
  site-key: {external: true}
