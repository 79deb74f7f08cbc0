services:
  api:
    image: billing-api:1.12.4
    ports: ["8090:8000"]
    deploy:
      replicas: 2
      resources:
        limits: {memory: 128M}
  worker:
    image: billing-worker:1.12.4
    environment:
      QUEUE: invoices
    secrets: [payment_key]
    deploy:
      replicas: 3
      update_config: {delay: 20s, failure_action: pause}
      resources:
        limits: {memory: 64M}
  db:
    image: postgres:17.6
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      placement:
        constraints: [node.hostname == node-4]
      resources:
        limits: {memory: 256M}
secrets:
  payment_key:
    environment: PAYMENT_KEY
volumes:
  data:
