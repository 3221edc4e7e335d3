services:
  web:
    build: {context: ., args: {TITLE: frontend}}
    ports: ["8080:80"]
