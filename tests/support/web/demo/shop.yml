services:
  web:
    image: shop-web:2.14.3
    ports: ["8443:8000"]
    deploy:
      replicas: 4
      update_config: {parallelism: 2, order: start-first}
      resources:
        limits: {memory: 96M}
        reservations: {memory: 64M, cpus: "0.1"}
  api:
    image: shop-api:2.15.0
    ports: ["8080:8000"]
    environment:
      DATABASE_HOST: db
      CACHE_HOST: cache
      LOG_LEVEL: ${LOG_LEVEL:-warn}
      WORKERS: ${WORKERS:-4}
    deploy:
      replicas: 5
      resources:
        limits: {memory: 128M}
        reservations: {memory: 64M, cpus: "0.1"}
  cart:
    image: shop-cart:1.8.2
    deploy:
      replicas: 2
      resources:
        limits: {memory: 48M}
  cache:
    image: redis:8.2
    deploy:
      placement:
        constraints: [node.role == manager]
      resources:
        limits: {memory: 64M}
  db:
    image: postgres:17.6
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      placement:
        constraints: [node.role == manager]
      resources:
        limits: {memory: 256M}
volumes:
  data:
