include:
  - {path: lib/compose.yaml, env_file: lib/lib.env, project_directory: lib}
x-common: &common {restart: always, labels: {team: a}}
x-more: &more {restart: "no", tty: true}
services:
  web:
    <<: [*common, *more]
    extends: {file: base/base.yaml, service: child}
    user: !reset null
    command: [one]
    cap_add: [A, B]
    dns: 192.0.2.1
    environment: {KEPT: 1, GONE: 1, KEY: own}
    extra_hosts: ["a:192.0.2.1"]
    healthcheck: {test: [CMD, a], retries: 1}
    logging: {driver: syslog, options: {tag: a}}
    networks: {back: {aliases: [a]}}
    ports: ["80:80"]
    expose: [1]
    depends_on: {cache: {condition: service_healthy, restart: true}}
    ulimits: {nofile: {soft: 1, hard: 2}}
    volumes: ["./a:/a", "./b:/b"]
  gone: {image: gone}
networks:
  back: {ipam: {config: [{subnet: 10.1.0.0/24, gateway: 10.1.0.1}]}}
