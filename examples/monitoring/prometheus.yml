global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: shoal
    static_configs:
      # List the `metrics_addr` of every node.
      - targets: ["10.0.0.1:9323", "10.0.0.2:9323", "10.0.0.3:9323"]

  - job_name: hosts
    dns_sd_configs:
      - {names: [tasks.node-exporter], type: A, port: 9100}
