version: "3.3"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0}
    networks: [old]
    volumes: ["old:/data"]
    secrets: [old]
    configs: [old]

networks: {old: {external: {name: existing}}}
volumes: {old: {external: {name: existing}}}
secrets: {old: {external: {name: existing}}}
configs: {old: {external: {name: existing}}}
