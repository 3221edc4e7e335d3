services:
  web:
    build: .
    ports: ["8080:8080"]
