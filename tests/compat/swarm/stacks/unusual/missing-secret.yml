version: "3.13"

services:
  app:
    image: ${IMAGE}
    secrets: [missing]

secrets:
  missing: {external: true}
