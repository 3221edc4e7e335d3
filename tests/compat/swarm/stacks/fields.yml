# The fields that take effect in Swarm.
version: "3.13"

x-idle: &idle
  image: ${IMAGE}
  command: [sh, -c, "trap exit TERM; echo out; echo err >&2; sleep 1d & wait"]

services:
  plain: *idle

  process:
    image: ${IMAGE}
    entrypoint: [sh, -c]
    command: '"echo terminal; exec sleep 1d"'
    cap_add: [NET_ADMIN]
    cap_drop: [CAP_MKNOD, chown]
    env_file: variables.env
    environment:
      PLAIN: text
      EMPTY: ""
      UNSET:
      NUMBER: 1
      DEFAULT: ${UNSET:-fallback}
      TEMPLATE: "{{.Service.Name}} {{.Service.ID}} {{.Task.Name}} {{.Node.Hostname}} {{.Node.ID}}"
    healthcheck: {disable: true}
    init: true
    isolation: default
    labels: {on-container: "1"}
    logging:
      driver: json-file
      options: {max-size: 1m, labels: on-container, env: PLAIN}
    stdin_open: true
    stop_grace_period: 3s
    stop_signal: SIGUSR1
    sysctls: {net.core.somaxconn: 777}
    tty: true
    ulimits:
      nofile: {soft: 512, hard: 1024}
      msgqueue: 4096
    user: "1000:1001"
    working_dir: /work
    deploy:
      labels: {on-service: "1"}
      resources:
        limits: {cpus: "0.5", memory: 64M, pids: 100}
        reservations: {cpus: "0.01", memory: 16M}

  storage:
    <<: *idle
    read_only: true
    environment: [PLAIN=text]
    volumes:
      - data:/data/named
      - /data/anonymous
      - /mnt/backup/:/data/short:ro
      - existing:/data/external
      - memory:/data/options
      - {type: volume, source: slot, target: /data/slot, read_only: true, volume: {nocopy: true}}
      - {type: bind, source: /mnt, target: /data/bind, consistency: cached, bind: {propagation: rslave}}
      - {type: tmpfs, target: /data/tmpfs, tmpfs: {size: 1048576}}
    secrets:
      - short
      - existing
      - {source: template, target: renamed, uid: "1000", gid: "1001", mode: 0440}
    configs:
      - short
      - {source: existing, target: /config/existing}
      - {source: template, target: /config/template, uid: "1000", gid: "1001", mode: 0550}

  member:
    <<: *idle
    hostname: "member-{{.Task.Slot}}"
    dns: [10.0.0.254]
    dns_search: [example.test]
    extra_hosts: ["fixed:192.0.2.7"]
    healthcheck:
      {test: [CMD, "true"], interval: 1s, timeout: 20s, retries: 5, start_period: 1s, start_interval: 1s}
    networks:
      default:
      back:
        aliases: [alias]
        driver_opts: {com.example.option: "1"}
    deploy:
      mode: replicated
      replicas: 2
      endpoint_mode: dnsrr
      placement:
        constraints: [node.role == manager]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 10s}
      update_config:
        {parallelism: 2, delay: 1s, failure_action: continue, monitor: 2s, max_failure_ratio: 0.5, order: start-first}
      rollback_config:
        {parallelism: 0, delay: 2s, failure_action: pause, monitor: 3s, max_failure_ratio: 0.25, order: stop-first}

  published:
    <<: *idle
    command: [sh, -c, "trap exit TERM; httpd -f & wait"]
    networks: [existing]
    ports:
      - "8001:80"
      - {mode: host, target: 53, published: 8053, protocol: udp}
    deploy: {mode: global}

  internal:
    <<: *idle
    hostname: fixed-name
    networks: [back]

networks:
  back:
    name: fields_renamed
    driver: overlay
    driver_opts: {com.docker.network.driver.mtu: 1300}
    ipam: {driver: default, config: [{subnet: 10.30.0.0/24}]}
    internal: true
    attachable: true
    labels: {on-network: "1"}
  existing: {external: true}

volumes:
  data: {labels: {on-volume: "1"}}
  slot: {name: "fields_slot-{{.Task.Slot}}"}
  memory: {driver: local, driver_opts: {type: tmpfs, device: tmpfs, o: size=2m}}
  existing: {external: true}

secrets:
  short: {file: secret.txt, labels: {on-secret: "1"}}
  template: {name: fields_renamed, file: template.txt, template_driver: golang}
  existing: {external: true}

configs:
  short: {file: secret.txt, labels: {on-config: "1"}}
  template: {name: fields_renamed, file: template.txt, template_driver: golang}
  existing: {external: true}
