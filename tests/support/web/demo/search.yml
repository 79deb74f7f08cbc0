services:
  query:
    image: search-query:0.9.4
    ports: ["9200:9200"]
    deploy:
      replicas: 3
      resources:
        limits: {memory: 96M}
  index:
    image: search-index:0.9.4
    deploy:
      replicas: 1
      placement:
        constraints: [node.labels.disk == ssd]
      resources:
        reservations: {memory: "${MOST_OF_A_NODE}"}
  db:
    image: postgres:17.6
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      placement:
        constraints: [node.labels.rack == b]
      resources:
        limits: {memory: 256M}
volumes:
  data:
