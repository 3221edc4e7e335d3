# For one node and for a cluster.
x-base: &base {image: "box:1", init: true}
services:
  db:
    <<: *base
    command: sh -c 'sleep 0.3; echo rows >/data/index.html; exec httpd -f -h /data'
    healthcheck: {test: wget -qO- 127.0.0.1, interval: 200ms, retries: 100}
    volumes: ["data:/data"]
    deploy: {update_config: &quick {monitor: 100ms}}
  migrate:
    <<: *base
    command: wget -qO- db
    restart: "no"
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *base
    command: sh -c 'echo "serving $$VERSION"; exec httpd -f -h /run/secrets'
    environment: {VERSION: "${VERSION:-1}"}
    depends_on: {migrate: {condition: service_completed_successfully}}
    ports: ["8080:80"]
    secrets: [{source: token, uid: "7", mode: 0440}]
    shm_size: 1m
    devices: ["/dev/null:/dev/sink"]
    volumes: [/scratch]
    deploy: {update_config: *quick}
    develop: {watch: [{path: src, action: sync, target: /src, ignore: "*.tmp"}]}
  debug: {image: missing, profiles: [debug]}
volumes:
  data:
secrets:
  token: {environment: TOKEN}
