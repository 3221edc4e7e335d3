version: "3.13"

services:
  app:
    image: ${IMAGE}
    deploy: {replicas: 0}
    credential_spec: {config: account}

configs:
  account: {file: ../secret.txt}
