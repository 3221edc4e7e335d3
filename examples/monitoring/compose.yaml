services:
  prometheus:
    image: prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=30d
      - --storage.tsdb.retention.size=10GB
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: rules, target: /etc/prometheus/rules.yml}
    volumes: ["metrics:/prometheus"]
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:9090/-/ready"]
      interval: 10s
      start_period: 5m
    deploy:
      resources:
        limits: {memory: 2g}

  alertmanager:
    image: prom/alertmanager:v0.28.1
    command:
      - --config.file=/etc/alertmanager/alertmanager.yml
      - --storage.path=/alertmanager
      - --cluster.listen-address=
    configs:
      - {source: alertmanager, target: /etc/alertmanager/alertmanager.yml}
    secrets: [webhook]
    volumes: ["alerts:/alertmanager"]
    deploy:
      resources:
        limits: {memory: 256m}

  node-exporter:
    image: prom/node-exporter:v1.9.1
    command: [--path.rootfs=/host, --path.procfs=/host/proc, --path.sysfs=/host/sys]
    # Puts the node's name into the metric node_uname_info.
    hostname: "{{.Node.Hostname}}-exporter"
    read_only: true
    cap_drop: [ALL]
    volumes: ["/:/host:ro,rslave"]
    deploy:
      mode: global
      resources:
        limits: {memory: 128m}

networks:
  default:
    driver_opts: {encrypted: "true"}

# With a standby copy, both servers can report the loss of their own node.
volumes:
  metrics:
    labels: {shoal.copies: "1"}
  alerts:
    labels: {shoal.copies: "1"}

configs:
  prometheus: {file: prometheus.yml}
  alertmanager: {file: alertmanager.yml}
  rules: {file: rules.yml}

secrets:
  webhook: {external: true, name: monitoring-webhook}
