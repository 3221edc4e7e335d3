global: {scrape_interval: 2s}
alerting: {alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]}
scrape_configs:
- job_name: nodes
  dns_sd_configs: [{names: [tasks.agent], type: A, port: 9100, refresh_interval: 2s}]
- job_name: alertmanager
  static_configs: [{targets: ["alertmanager:9093"]}]
