version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0, rollback_config: {failure_action: rollback}}
