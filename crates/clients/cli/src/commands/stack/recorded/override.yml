services:
  db:
    environment: {KEPT: ""}
    tty: false
    secrets: [{source: one, target: b}]
    deploy: {replicas: 0}
  web:
    ports: ["80:8080"]
    networks: {default: {aliases: [new]}}
