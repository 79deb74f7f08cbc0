services:
  exporter:
    image: node-exporter:1.9.1
    deploy:
      mode: global
      resources:
        limits: {memory: 32M}
  prometheus:
    image: prometheus:3.5.0
    volumes: ["data:/prometheus"]
    deploy:
      placement:
        constraints: [node.role == manager]
      resources:
        limits: {memory: 192M}
  grafana:
    image: grafana:12.1.1
    ports: ["3000:3000"]
    deploy:
      resources:
        limits: {memory: 128M}
volumes:
  data:
