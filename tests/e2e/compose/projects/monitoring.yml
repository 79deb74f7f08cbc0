# Prometheus as nobody, with a configuration file, a directory of rules, and its data under the image's VOLUME.
images: [prom/prometheus:v2, busybox:1]
change a variable: [.env, 30d, 45d]
edit a mounted file: [prometheus/rules/queue.yml, QueueIsLong, QueueIsFull]
edit the source: [exporter/metrics, letters, parcels]
remove a service: legacy

requests: [9090/-/ready]
ports: [9090, 9100]
services:
  prometheus:
    names: [prometheus, exporter, legacy]
    files: [/etc/prometheus]
    commands:
      retention: wget -qO- 127.0.0.1:9090/api/v1/status/flags | grep -o 'retention.time":"[^"]*'
      rules: wget -qO- 127.0.0.1:9090/api/v1/rules | grep -o 'QueueIs[A-Za-z]*'
      # This waits for the series that the exporter has now. Earlier ones stay in the database.
      series: >-
        now=$(wget -qO- exporter:9100/metrics | cut -d'"' -f2);
        wget -qO- 127.0.0.1:9090/api/v1/label/queue/values | grep "${now:?}"
      data directory: stat -c '%u:%g %a' /prometheus
  exporter:
    commands:
      can write: touch /tmp/new 2>/dev/null && echo yes || echo no
  legacy: {}

differences:
  # Under Compose, Prometheus keeps its old rules until the restart.
  - in: "prometheus.1: started"
    steps: [edit a mounted file]
    plan: monitoring_shipped-prometheus-rules.*restarts tasks
  - in: "prometheus.1: rules"
    orch: QueueIsFull
    steps: [edit a mounted file, edit the source]
    plan: monitoring_shipped-prometheus-rules.*restarts tasks
