# Valid stack files for the fuzzer to mutate. Small documents keep each run short.
services:
  a:
    image: r.example:5000/a:${TAG:-1}
    command: sh -c 'echo "a"'
    environment: [A=1, "B={{.Task.Slot}}"]
    ports: ["127.0.0.1:80-81:80-81/udp", {target: 90, published: "90", mode: host}]
    extra_hosts: ["h:192.0.2.1"]
    dns: [192.0.2.1]
    user: "1:1"
    stop_signal: SIGTERM
    stop_grace_period: 1m2.5s
    healthcheck: {test: [CMD, x], interval: 1s, retries: 3}
---
services:
  a:
    image: a
    deploy:
      replicas: 2
      resources: {limits: {cpus: "0.5", memory: 64M, pids: "\x1f10"}, reservations: {memory: 32m}}
      restart_policy: {condition: any, delay: 1s, max_attempts: 2}
      update_config: {parallelism: 1, order: start-first, max_failure_ratio: 0.1}
      placement: {constraints: [node.role == worker], preferences: [{spread: node.labels.a}], max_replicas_per_node: 1}
---
services:
  a:
    image: a
    volumes: ["v:/v:ro", "/srv/a:/a", {type: tmpfs, target: /t, tmpfs: {size: 1m, mode: 511}}]
    tmpfs: ["/u:size=1m,mode=755"]
    configs: [{source: c, target: /c, uid: "1", mode: "0440"}]
    networks: {n: {aliases: [b]}}
volumes: {v: {labels: {a: b}}}
configs: {c: {content: x}}
networks: {n: {driver_opts: {com.docker.network.driver.mtu: "1400"}, ipam: {config: [{subnet: 10.9.0.0/24}]}}}
---
x-base: &base {image: a, labels: {a: b}}
services:
  a:
    <<: *base
    ulimits: {nofile: {soft: 1, hard: 2}, nproc: 5}
    sysctls: [net.core.somaxconn=1]
    devices: ["/dev/fuse:/dev/fuse:rw"]
    shm_size: 1g
    oom_score_adj: 1
    logging: {options: {max-size: 1m, max-file: "2"}}
  b: {extends: a, depends_on: {a: {condition: service_started}}, build: {context: ., args: [A=1]}}
