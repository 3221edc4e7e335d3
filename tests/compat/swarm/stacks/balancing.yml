# Traffic through a virtual IP and the routing mesh, for which Swarm needs IPVS.
version: "3.13"

services:
  web:
    image: ${IMAGE}
    command: [sh, -c, "trap exit TERM; httpd -f -p 0.0.0.0:80 -h /www & wait"]
    hostname: "web-{{.Task.Slot}}-version-${VERSION:-1}"
    configs: [{source: reply, target: /www/cgi-bin/reply, mode: 0555}]
    ports: ["8080:80"]
    deploy:
      replicas: 2
      update_config: {parallelism: 2, monitor: 100ms}

  client:
    image: ${IMAGE}
    command: [sh, -c, "trap exit TERM; sleep 1d & wait"]

configs:
  reply: {file: reply.sh}
