services:
  gone: !reset null
  web:
    build: {target: debug}
    command: two
    cap_add: [C, A]
    dns: [192.0.2.2]
    environment: {GONE: !reset null, KEY: , NEW: 1}
    extra_hosts: {a: 192.0.2.2}
    healthcheck: {test: b}
    labels: [stage=test]
    logging: {driver: local}
    networks: [back, default]
    ports: !override ["81:80"]
    expose: !reset []
    depends_on: [cache]
    ulimits: {nofile: 7}
    volumes: ["./other:/a:ro"]
---
networks:
  back: {ipam: {config: [{subnet: 10.1.0.0/24, ip_range: 10.1.0.0/25}, {subnet: "fd00::/64"}]}}
