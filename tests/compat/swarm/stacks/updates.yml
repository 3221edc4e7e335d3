# A service that is updated, killed, rolled back and scaled, and a client that looks it up.
version: "3.13"

services:
  web:
    image: ${IMAGE}
    command: [sh, -c, "trap 'echo stopping; exit 0' TERM; echo version $$VERSION; sleep 1d & wait"]
    hostname: "web-{{.Task.Slot}}"
    environment: ["VERSION=${VERSION:-1}"]
    deploy:
      replicas: 2
      restart_policy: {delay: 100ms}
      update_config: {parallelism: 2, monitor: 100ms}
      rollback_config: {parallelism: 2, monitor: 100ms}

  client:
    image: ${IMAGE}
    command: [sh, -c, "trap 'exit 0' TERM; sleep 1d & wait"]
