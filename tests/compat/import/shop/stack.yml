# The image has only busybox, so the services mount PostgreSQL and Python from the machine.
# Swarm tries to pull before each start. With this image name, that fails without a delay.
version: "3.8"
services:
  db:
    image: localhost:1/shop
    command: [sh, /database.sh]
    user: postgres
    environment: [KEEP_TEMPLATES]
    stop_signal: SIGINT
    configs: [database.sh]
    secrets: [password]
    volumes: ["data:/data", "/usr:/usr:ro", "${SERVERS}:/servers:ro", "/mnt/witness:/witness"]
    deploy:
      endpoint_mode: dnsrr
      placement:
        constraints: [node.labels.disk == ssd]
  web:
    image: localhost:1/shop
    command: [/usr/bin/python3, /web.py]
    configs: [web.py]
    secrets: [password]
    volumes: ["/usr:/usr:ro"]
    ports: [{target: 80, published: 8080, mode: host}]
    deploy:
      mode: global
      endpoint_mode: dnsrr
configs:
  database.sh: {file: database.sh}
  web.py: {file: web.py}
secrets:
  password: {external: true}
volumes:
  data:
