services:
  migrate:
    build: {context: ., target: migrate}
    volumes: ["data:/data"]
  web:
    build: {context: ., target: web}
    depends_on: {migrate: {condition: service_completed_successfully}}
    volumes: ["data:/data:ro"]
    ports: ["8080:8080"]
volumes: {data: }
