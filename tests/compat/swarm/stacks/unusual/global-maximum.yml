version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy:
      mode: global
      placement: {max_replicas_per_node: 1, constraints: [node.role == worker]}
