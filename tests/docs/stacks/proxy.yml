# Traefik, which finds services and their tasks through the socket that its file mounts as docker's.
version: "3.8"
services:
  traefik:
    image: traefik:v3.7
    command:
    - --providers.swarm.exposedByDefault=false
    - --providers.swarm.network=proxy_web
    - --providers.swarm.refreshSeconds=2
    - --entryPoints.web.address=:80
    ports: ["80:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    networks: [web]
    deploy: {placement: {constraints: [node.role == manager]}}
  branch:
    image: nginx:1.22
    configs: [{source: site, target: /etc/nginx/conf.d/site.conf}]
    networks: [web]
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.branch.rule: PathPrefix(`/branch`)
        traefik.http.services.branch.loadbalancer.server.port: "80"
configs: {site: {file: site.conf}}
networks: {web: {}}
