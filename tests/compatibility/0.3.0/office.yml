# The administrators' stack of the recorded cluster. Its second release stays unfinished.
x-task: &task
  image: notes:1
  entrypoint: [/busybox]
  command: [httpd, -f, -h, /site]
  stop_signal: KILL
  volumes: [&busybox /bin/busybox:/busybox:ro]

services:
  wiki:
    <<: *task
    image: office_wiki
    build: {dockerfile_inline: "FROM base:1"}
    environment: {RELEASE: "${RELEASE:-2}"}
    deploy: {replicas: 2}
    x-orch:
      stop_delay: 0s
      canary: {replicas: 1, promote_after: 1h}
      routes:
        - {host: wiki.localhost, port: 80, basic_auth: staff, allow_ips: [172.31.249.0/24], public_paths: [/hooks], sticky: true, hsts: 30d}
  ledger:
    <<: *task
    volumes: [*busybox, "ledger:/data"]
  archive:
    <<: *task
    x-orch:
      stop_delay: 0s
      routes: [{host: archive.localhost, port: 80, protocol: h2c, forward_auth: wiki.localhost/verify}]

volumes:
  ledger:
    x-orch:
      standby: 24h
      backup: {cron: "@yearly", time_zone: Europe/Berlin, max_pause: 1m, keep: {last: 3, monthly: 12}}
secrets:
  staff: {environment: STAFF}
