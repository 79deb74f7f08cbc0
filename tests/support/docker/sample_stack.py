"""A stack file that uses many features."""

STACK = """
services:
  web:
    image: test:1
    command: sleep 1000
    stop_signal: cont
    stop_grace_period: 1s
    environment: {B: "2", A1: "1", A: "0"}
    labels: {tier: front}
    ports: ["18492:81/udp", "18491:80"]
    networks: {front: {aliases: [www, site]}, back: {}}
    volumes: ["data:/data/", /cache, {type: tmpfs, target: /scratch}]
    secrets: [key, {source: key, target: again, uid: "0", mode: 0444}]
    configs: [{source: page, target: /page}]
    cap_drop: [NET_RAW, CHOWN]
    ulimits: {nproc: 500, nofile: {soft: 100, hard: 200}}
    extra_hosts: ["b:127.0.0.2", "a:127.0.0.3"]
    healthcheck: {test: [CMD, sleep, "0"], interval: 200ms}
    logging: {options: {max-size: 1m, max-file: "2"}}
    deploy:
      endpoint_mode: vip
      resources: {limits: {memory: 64M, cpus: "0.5"}}
      restart_policy: {delay: 1s}
      placement: {constraints: [node.role==manager]}
      update_config: {monitor: 200ms, parallelism: 1, order: stop-first}
      rollback_config: {monitor: 200ms}
  idle: {image: "test:1", deploy: {replicas: 0, update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}}
networks: {front: {}, back: {internal: true}}
volumes: {data: {driver: local}}
secrets: {key: {file: ./content}}
configs: {page: {file: ./content}}
"""
