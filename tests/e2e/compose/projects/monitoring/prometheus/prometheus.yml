global:
  scrape_interval: 1s
  evaluation_interval: 1s
rule_files:
  - rules/*.yml
scrape_configs:
  - job_name: queue
    static_configs:
      - targets: [exporter:9100]
