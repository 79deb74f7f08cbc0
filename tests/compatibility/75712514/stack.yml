# The stack of the recorded cluster. The image has no programs, so that the fixtures stay small.
x-task: &task
  image: notes:1
  entrypoint: [/busybox]
  stop_signal: KILL
x-busybox: &busybox /bin/busybox:/busybox:ro

services:
  web:
    <<: *task
    command: [httpd, -f, -h, /site]
    environment: {RELEASE: "${RELEASE:-2}"}
    labels: {tier: front}
    volumes: [*busybox]
    configs: [{source: page, target: /site/page.html}]
    ports: ["8080:80"]
    networks: [default, back]
    healthcheck: {test: [CMD, /busybox, "true"], start_period: 1m, start_interval: 200ms}
    deploy:
      replicas: 2
      resources: {limits: {memory: 64M, cpus: "0.5"}, reservations: {memory: 8M}}
      update_config: {order: start-first, parallelism: 2}
    x-orch:
      stop_delay: 0s
  db:
    <<: *task
    command: [sh, -c, "echo started; exec /busybox sleep inf"]
    secrets: [password]
    volumes: [*busybox, "data:/data"]
    networks: [back]
    deploy: {placement: {constraints: [node.hostname == node-2]}}
  monitor:
    <<: *task
    command: [sleep, inf]
    volumes: [*busybox]
    deploy: {mode: global}
  report:
    <<: *task
    command: [echo, report sent]
    volumes: [*busybox]
    deploy: {mode: replicated-job}

networks:
  back: {internal: true}
volumes:
  data: {labels: {keep: "yes"}}
secrets:
  password: {environment: PASSWORD}
configs:
  page: {content: "welcome\n"}
