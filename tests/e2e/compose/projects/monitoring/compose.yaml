services:
  prometheus:
    image: prom/prometheus:v2
    restart: unless-stopped
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=${RETENTION:-15d}
    ports:
      - 9090:9090
    volumes:
      - ./prometheus/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/rules:/etc/prometheus/rules:ro
    networks: [metrics]

  exporter:
    build: exporter
    restart: unless-stopped
    init: true
    read_only: true
    expose: [9100]
    networks: [metrics]

  legacy:
    image: busybox:1
    command: httpd -f -p 9100
    restart: unless-stopped
    init: true
    networks: [metrics]

networks:
  metrics:
    driver: bridge
