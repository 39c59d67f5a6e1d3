# Prometheus for the five nodes of `raftkv cluster up -n 5`. For other nodes, change the targets.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster. The alerts and the dashboard take every job whose name begins with "raftkv".
  - job_name: raftkv
    static_configs:
      # Each node's port for clients, or its --listen-metrics.
      - targets: ["127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383", "127.0.0.1:2385", "127.0.0.1:2387"]
