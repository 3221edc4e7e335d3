services:
  runtime:
    scale: 0
    build:
      dockerfile_inline: |
        FROM base/python
        WORKDIR /srv
        CMD ["python3", "-m", "http.server", "80"]
  api:
    build:
      context: .
      additional_contexts: {runtime: "service:runtime"}
      secrets: [token]
  web:
    build:
      dockerfile_inline: |
        FROM base/nginx
        RUN echo 'server { location / { proxy_pass http://api; } }' > /etc/nginx/sites-available/default
        CMD ["nginx", "-g", "daemon off;"]
    depends_on: {api: {condition: service_started, restart: true}}
    ports: ["8080:80"]
secrets: {token: {file: message}}
