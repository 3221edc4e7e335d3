# Each field once, in its long form.
version: "3.9"
name: shop
x-note: {text: kept, count: 2}
services:
  db: {image: db}
  debug: {image: db, profiles: [debug]}
  side: {extends: {service: db, file: compose.yaml}, network_mode: "service:db", scale: 2, x-own: 1}
  cloud: {provider: {type: cloud, options: {size: 1, zones: [a, b]}}}
  web:
    annotations: {a: b}
    attach: true
    blkio_config:
      weight: 300
      weight_device: [{path: /dev/a, weight: 400}]
      device_read_bps: [{path: /dev/a, rate: 1mb}]
      device_read_iops: [{path: /dev/a, rate: 10}]
      device_write_bps: [{path: /dev/a, rate: 2mb}]
      device_write_iops: [{path: /dev/a, rate: 20}]
    build:
      context: ./web
      dockerfile: Other
      entitlements: [network.host]
      args: {A: 1, UNSET: }
      ssh: [default]
      labels: {a: b}
      cache_from: [a]
      cache_to: [b]
      no_cache: true
      no_cache_filter: [one]
      additional_contexts: {lib: ./lib, base: "docker-image://base"}
      network: host
      provenance: mode=max
      sbom: true
      pull: true
      target: final
      shm_size: 1m
      extra_hosts: {a: 192.0.2.1}
      isolation: default
      privileged: true
      secrets: [token]
      tags: ["web:2"]
      ulimits: {nproc: 5}
      platforms: [linux/amd64]
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    cgroup: private
    cgroup_parent: /shop
    command: [run, "a & b"]
    configs: [{source: site, target: /site, uid: "1", gid: "2", mode: 0440}, page]
    container_name: front
    cpu_count: 1
    cpu_percent: 50
    cpu_period: 50000
    cpu_quota: 25000
    cpu_rt_period: 1000
    cpu_rt_runtime: 500
    cpu_shares: 512
    cpus: 0.3
    cpuset: "0"
    credential_spec: {config: a, file: b, registry: c}
    depends_on: {db: {condition: service_healthy, restart: true, required: true}}
    deploy:
      mode: replicated
      endpoint_mode: vip
      replicas: 1
      labels: {a: b}
      update_config: &pace {parallelism: 2, delay: 90s, failure_action: pause, monitor: 500ms, max_failure_ratio: 0.1, order: start-first}
      rollback_config: *pace
      resources:
        limits: {cpus: 0.3, memory: 64M, pids: 50}
        reservations:
          cpus: 0.1
          memory: 32M
          generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]
          devices: [{capabilities: [gpu], count: 1, driver: nvidia, options: {a: b}}, {capabilities: [gpu]}]
      restart_policy: {condition: any, delay: 1s, max_attempts: 3, window: 2h}
      placement: {constraints: [node.role==worker], preferences: [{spread: node.labels.zone}], max_replicas_per_node: 2}
    develop:
      watch:
        - {path: ./src, action: sync+exec, target: /src, ignore: [tmp/], include: "*.py", initial_sync: true, exec: {command: reload}}
        - {path: ./lock, action: restart}
    device_cgroup_rules: ["c 1:3 rwm"]
    devices: [{source: /dev/a, target: /dev/b, permissions: r}]
    dns: [192.0.2.53]
    dns_opt: ["ndots:2"]
    dns_search: [lan]
    domainname: example.org
    entrypoint: [/entry]
    env_file: [{path: app.env, required: true, format: raw}]
    environment: {A: 1, UNSET: , DOLLAR: $$x}
    expose: [81]
    external_links: ["other:o"]
    extra_hosts: {b: [192.0.2.2, "::1"], a: 192.0.2.1}
    gpus: [{device_ids: ["0"], driver: nvidia, capabilities: [utility]}]
    group_add: [mail, 7]
    healthcheck: {test: [CMD, ok], interval: 1m, timeout: 1.5s, retries: 3, start_period: 4s, start_interval: 1s, disable: true}
    hostname: web
    image: web
    init: true
    ipc: shareable
    isolation: default
    label_file: [app.labels]
    labels: {a: b}
    links: ["side:s"]
    logging: {driver: local, options: {max-file: 3}}
    mac_address: "02:00:00:00:00:01"
    mem_limit: 64m
    mem_reservation: 32m
    mem_swappiness: 10
    memswap_limit: -1
    models: {chat: {endpoint_var: URL, model_var: MODEL}}
    networks:
      back: {aliases: [www], interface_name: eth7, ipv4_address: 10.5.0.9, ipv6_address: "fd00::9", link_local_ips: [169.254.0.9], mac_address: "02:00:00:00:00:01", driver_opts: {a: 1}, priority: 5, gw_priority: 6}
      outer:
    oom_kill_disable: true
    oom_score_adj: 100
    pid: host
    pids_limit: 50
    platform: linux/amd64
    ports: [{name: http, mode: host, host_ip: 127.0.0.1, target: 80, published: 8080, protocol: tcp, app_protocol: http}]
    pre_start: [{command: prepare, image: db, user: root, privileged: true, working_dir: /, environment: {A: b}, per_replica: true}, {command: again}]
    post_start: [{command: warm up, user: root, privileged: true, working_dir: /, environment: {A: b}}]
    pre_stop: [{command: [flush]}]
    privileged: true
    pull_policy: if_not_present
    pull_refresh_after: 1h
    read_only: true
    restart: always
    runtime: runc
    secrets: [{source: token, target: t}, key, vault]
    security_opt: [no-new-privileges]
    shm_size: 1g
    stdin_open: true
    stop_grace_period: 20s
    stop_signal: SIGINT
    storage_opt: {size: 1G}
    sysctls: {net.core.somaxconn: 512}
    tmpfs: [/run]
    tty: true
    ulimits: {nproc: 5, nofile: {soft: 1, hard: 2}}
    use_api_socket: true
    user: "1"
    userns_mode: host
    uts: host
    volumes:
      - {type: bind, source: ./a, target: /a, read_only: true, consistency: cached, bind: {propagation: rshared, create_host_path: true, recursive: disabled, selinux: z}}
      - {type: volume, source: data, target: /b, volume: {labels: {a: b}, nocopy: true, subpath: x}}
      - {type: tmpfs, target: /c, tmpfs: {size: 1m, mode: 0700}}
      - {type: image, source: db, target: /d, image: {subpath: x}}
      - {type: volume, source: shared, target: /e}
    volumes_from: ["cloud:ro"]
    working_dir: /app
  inline: {build: {dockerfile_inline: FROM db}}
models:
  chat: {name: chat, model: small, context_size: 10, runtime_flags: [-v]}
networks:
  back:
    name: backbone
    driver: bridge
    driver_opts: {a: 1}
    ipam: {driver: default, options: {a: b}, config: [{subnet: 10.5.0.0/24, ip_range: 10.5.0.0/25, gateway: 10.5.0.1, aux_addresses: {r: 10.5.0.2}}]}
    internal: true
    enable_ipv4: true
    enable_ipv6: true
    attachable: true
    labels: {a: b}
  outer: {external: true}
  unused:
volumes:
  data: {name: store, driver: local, driver_opts: {type: tmpfs}, labels: {a: b}}
  shared: {external: {name: theirs}}
secrets:
  token: {name: tok, file: ./token, labels: {a: b}, driver: d, driver_opts: {a: b}, template_driver: golang}
  key: {environment: KEY}
  vault: {external: true}
configs:
  site: {content: text, labels: {a: b}, template_driver: golang}
  page: {environment: KEY}
