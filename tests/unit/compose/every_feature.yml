# A stack with every feature, for the translation to Kubernetes.
name: my_shop
services:
  web:
    image: web:1
    entrypoint: [sh, -c]
    command: ["echo $$(date) $$$$ $$HOME"]
    environment: {A: "on", B: "no", C: "1e3", D: "y", E: "007", F: "", DB: "my_shop_my_db", N: "{{.Task.Slot}}"}
    working_dir: /app
    user: "1000:1000"
    group_add: ["20", audio]
    hostname: front
    init: true
    tty: true
    stdin_open: true
    read_only: true
    pull_policy: always
    cap_add: [CAP_NET_ADMIN]
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    sysctls: {net.core.somaxconn: 1024}
    ulimits: {nofile: 1024}
    shm_size: 128m
    dns: [10.0.0.1]
    dns_search: [example.com]
    dns_opt: ["ndots:2", rotate]
    extra_hosts: ["old:10.0.0.2", "node:host-gateway"]
    labels: {team: a b, "not a key": x}
    logging: {driver: journald}
    stop_grace_period: 20s
    post_start: [{command: [warm]}, {command: [second]}]
    ports: ["80:8080", "53:53/udp", "127.0.0.1:9000:9000"]
    networks: {front: {aliases: [www, web.internal]}, back: {}}
    depends_on: {migrate: {condition: service_completed_successfully}}
    secrets: [{source: db_password, target: pw, mode: 0400}]
    configs: [{source: site, target: /etc/site.conf}, outside]
    tmpfs: ["/tmp:size=1m"]
    volumes:
      - share:/share:ro
      - /cache
      - {type: image, source: assets:1, target: /assets}
    healthcheck: {interval: 10s, timeout: 500ms, start_period: 1m}
    x-orch:
      routes: [{host: shop.example.com/api, port: 8080}, {host: www.example.com, redirect: shop.example.com}]
      healthcheck: {http: 8080/healthz}
      autoscale: {min: 2, max: 5, cpu: 70%}
      secret_environment: {PASSWORD: db_password}
      stop_delay: 5s
      canary: {replicas: 1}
    deploy:
      labels: {owner: ann}
      update_config: {order: start-first, parallelism: 2, failure_action: rollback}
      resources: {limits: {cpus: "0.5", memory: 64M}}
      placement:
        constraints: [node.labels.zone == eu, node.role == worker, node.platform.arch != x86_64]
        preferences: [{spread: node.labels.rack}]
        max_replicas_per_node: 1
  my_db:
    image: db:1
    platform: linux/arm64
    networks: [back]
    volumes: [db_data:/data]
    x-orch: {healthcheck: {tcp: 5432}}
  my-db:
    image: other:1
    entrypoint: []
    command: [serve]
    healthcheck: {test: 'test -n "$$(cat /ready)"'}
  migrate:
    image: web:1
  agent:
    image: agent:1
    privileged: true
    network_mode: host
    pid: host
    volumes: ["/var/run/docker.sock:/var/run/docker.sock", "state:/state"]
    deploy: {mode: global}
  backup:
    image: backup:1
    volumes: ["db_data:/data:ro"]
    deploy: {mode: replicated-job, restart_policy: {max_attempts: 2}}
    x-orch: {schedule: {cron: "0 3 * * *", time_zone: Europe/Berlin, overlap: replace, timeout: 1h}}
  sweep:
    image: sweep:1
    deploy: {mode: global-job}
  vpn:
    image: vpn:1
    devices: [/dev/net/tun]
    deploy: {replicas: 2}
  2nd:
    image: train:1
    network_mode: service:vpn
    gpus: 2
networks: {front: {}, back: {internal: true}}
volumes:
  db_data: {}
  state: {}
  share: {driver_opts: {type: cifs, device: //nas/share, o: "addr=10.0.0.3,username=ann,password=hunter2"}}
secrets:
  db_password: {environment: DB_PASSWORD}
configs:
  site: {content: "listen 80;\nroot /app;\n"}
  outside: {external: true}
