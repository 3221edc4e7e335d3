x-app: &app
  image: shop/app:2.14
  stop_grace_period: 1s
services:
  web:
    <<: *app
    ports: ["8080:80"]
    command: [sh, -c, 'echo listening on port 80; exec httpd -f -h /bin']
    deploy: {replicas: 5}
  checkout:
    <<: *app
    environment: {DATABASE: db}
    secrets: [password]
    command:
      - sh
      - -c
      - |
        [ $$DATABASE = db ] || { echo "error: database $$DATABASE not found"; exit 3; }
        while echo "order $$((n += 1)) is <b>paid</b>"; do sleep 1; done
    deploy:
      replicas: 3
      update_config: {monitor: 3s, delay: 1h}
      rollback_config: {monitor: 1s, parallelism: 0}
  db:
    <<: *app
    command: [sleep, 1d]
    volumes: ["orders:/data"]
    deploy: {placement: {constraints: [node.hostname==h3]}}
volumes: {orders: }
secrets: {password: {environment: PASSWORD}}
