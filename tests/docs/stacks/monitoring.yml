# Prometheus with its alerts, and an agent on each node that sees the host.
version: "3.8"
services:
  prometheus:
    image: prom/prometheus:v2.42.0
    ports: ["9090:9090"]
    configs: [{source: prometheus, target: /etc/prometheus/prometheus.yml}]
    volumes: ["metrics:/prometheus"]
  alertmanager:
    image: prom/alertmanager:v0.25.0
    volumes: ["alerts:/alertmanager"]
  agent:
    image: prom/node-exporter:v1.5.0
    command: --path.rootfs=/host --path.procfs=/host/proc --path.sysfs=/host/sys
    volumes: ["/:/host:ro,rslave"]
    deploy: {mode: global}
configs: {prometheus: {file: prometheus.yml}}
volumes: {metrics: {}, alerts: {}}
