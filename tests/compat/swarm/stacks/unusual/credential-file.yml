version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0}
    credential_spec: {file: account}
