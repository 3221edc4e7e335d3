# Compose's rules and Swarm's give this file the same meaning.
services:
  app:
    image: app
    cap_add: [sys_time, NET_ADMIN]
    cap_drop: [ALL, CHOWN]
    environment: {A: a, A1: b, A_B: c}
    extra_hosts: {b: 10.0.0.2, a: 10.0.0.1}
    stop_signal: SIGINT
    ports: ["91:91", "90:90", {target: 2, published: 92, mode: host}]
    volumes: ["/srv/z/:/z/", "/srv/a:/a:ro,cached", "data:/data", "outer:/outer", /scratch]
    networks: {back: {aliases: [app, store]}, front: }
    secrets: [two, {source: one, target: /run/secrets/first}]
    ulimits: {nproc: 50, nofile: {soft: 100, hard: 200}}
    deploy:
      replicas: 0
      resources: {limits: {cpus: "0.3"}}
      update_config: {max_failure_ratio: 0.3}
      restart_policy: {delay: 1s}
networks: {back: {name: z}, front: }
volumes: {data: , outer: {external: true}}
secrets: {one: {file: app.env}, two: {file: app.env}}
