# A web server, a database and a cache.
version: "3.8"
services:
  web:
    image: nginx:1.22
    ports: ["8080:80"]
    configs: [{source: site, target: /etc/nginx/conf.d/site.conf}]
    deploy:
      replicas: 2
      update_config: {order: start-first, failure_action: rollback}
      labels: {shoal.depends-on: "db,cache"}
  db:
    image: postgres:15
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db-password}
    secrets: [db-password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 2s}
    deploy: {placement: {constraints: [node.role == manager]}}
  cache:
    image: redis:7
    command: redis-server --appendonly yes --protected-mode no
    volumes: ["cache:/data"]
    healthcheck: {test: [CMD, redis-cli, ping], interval: 2s}
configs: {site: {file: site.conf}}
secrets: {db-password: {file: password.txt}}
volumes: {data: {}, cache: {}}
