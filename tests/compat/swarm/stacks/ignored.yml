# The fields that Swarm accepts, but that have no effect.
version: "3.13"

services:
  app:
    image: ${IMAGE}
    command: [sh, -c, "trap exit TERM; sleep 1d & wait"]
    build:
      context: .
      dockerfile: Missing
      args: {A: b}
      labels: {built: "1"}
      cache_from: [cache]
      network: none
      target: last
      shm_size: 1m
      extra_hosts: ["build:192.0.2.8"]
    cgroup_parent: ignored
    cgroupns_mode: private
    container_name: named
    depends_on: [stopped]
    devices: ["/dev/null:/dev/extra"]
    domainname: example.test
    expose: [81]
    external_links: ["outside:alias"]
    ipc: host
    links: ["stopped:alias"]
    mac_address: "02:00:00:00:00:01"
    network_mode: host
    networks:
      default: {ipv4_address: 192.0.2.9, ipv6_address: "2001:db8::9"}
    oom_score_adj: 100
    pid: host
    privileged: true
    restart: "no"
    security_opt: ["seccomp=unconfined"]
    shm_size: 1m
    tmpfs: [/data/tmpfs]
    userns_mode: host

  stopped:
    image: ${IMAGE}
    deploy: {replicas: 0}
