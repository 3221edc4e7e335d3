version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0}
    secrets: [key]

secrets:
  key: {driver: vault, driver_opts: {path: key}}
