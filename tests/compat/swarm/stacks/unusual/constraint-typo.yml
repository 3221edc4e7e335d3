version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0, placement: {constraints: [node.rol == manager]}}
