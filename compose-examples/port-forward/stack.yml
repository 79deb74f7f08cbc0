# A database that publishes no port:
#
#   orch port-forward private_cache 16379:6379
name: private

services:
  cache:
    image: redis:7
    healthcheck: {start_period: 30s, start_interval: 200ms}
    x-orch:
      healthcheck: {tcp: 6379}
