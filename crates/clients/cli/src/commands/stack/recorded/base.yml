# Every setting here, or its override, means something else under Compose's rules.
services:
  db:
    image: db:1
    command: run a\nb && "c d" '' x#y
    entrypoint: ""
    env_file: app.env
    environment:
      HASH: ${UNSET:-$2y$05$Tq9salt}
      JOINED: $OUTER-suffix
      OUTER: ""
      KEPT: first
      BARE:
    privileged: true
    devices: [/dev/null]
    tmpfs: /tmp
    network_mode: host
    container_name: store
    restart: "no"
    tty: true
    secrets: [{source: one, target: a}]
    deploy: {replicas: 2}
  web:
    image: web:1
    depends_on: [db]
    ports: ["80:80", "127.0.0.1:81:81"]
    volumes: ["/srv/site:/site"]
    networks: {default: {aliases: [old], ipv4_address: 10.0.0.9}}
    deploy: {replicas: 0}
secrets: {one: {file: app.env}}
