# Prometheus configuration for an orch cluster. Fill in the addresses of your nodes and managers.
# To scrape another host, start its orchd with --metrics-addr and --manager-metrics-addr.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules/*.yml
  - alerts/*.yml

scrape_configs:
  # Node metrics, and container metrics with cAdvisor's names.
  - job_name: orch-node
    static_configs:
      - targets: ["127.0.0.1:9323"]

  # Cluster, service, scheduler and Raft metrics.
  - job_name: orch-manager
    static_configs:
      - targets: ["127.0.0.1:9324"]
