version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0, endpoint_mode: dnsrr}
    ports: ["8002:80"]
