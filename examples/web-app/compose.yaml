x-app: &app
  image: miniflux/miniflux:2.2.19
  read_only: true
  cap_drop: [ALL]
  labels:
    # Sets the variable from a secret, so that `inspect` doesn't show it.
    shoal.secret-env.PGPASSWORD: db-password

x-environment: &environment
  BASE_URL: https://reader.example.com
  DATABASE_URL: postgres://app@db/app?sslmode=disable&connect_timeout=5

services:
  web:
    <<: *app
    environment:
      <<: *environment
      HTTPS: "1"
      DISABLE_SCHEDULER_SERVICE: "1"
    secrets: [db-password]
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      test: [CMD, miniflux, -healthcheck, auto]
      interval: 5s
      timeout: 5s
      # The check needs the database, so it has to outlast a failover.
      retries: 18
    deploy:
      replicas: 2
      labels:
        shoal.http: reader.example.com:8080
        # Runs once for each new version. If it fails, the old version keeps running.
        shoal.pre-deploy: miniflux -migrate
      update_config: {order: start-first, failure_action: rollback}
      resources:
        limits: {memory: 256m}

  worker:
    <<: *app
    environment:
      <<: *environment
      DISABLE_HTTP_SERVICE: "1"
      CREATE_ADMIN: "1"
      ADMIN_USERNAME: admin
      ADMIN_PASSWORD_FILE: /run/secrets/admin-password
    secrets: [db-password, admin-password]
    # This makes the worker wait for the migration too.
    depends_on:
      web: {condition: service_healthy}
    deploy:
      resources:
        limits: {memory: 256m}

  db:
    image: postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password
    secrets: [postgres-password, db-password]
    configs:
      - {source: init, target: /docker-entrypoint-initdb.d/init.sql}
    volumes:
      - data:/var/lib/postgresql/data
      - {type: tmpfs, target: /dev/shm, tmpfs: {size: 268435456}}
    healthcheck:
      # Uses TCP, because the socket already responds while the database is being created.
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 5s
      start_period: 5m
    stop_grace_period: 1m
    deploy:
      resources:
        reservations: {memory: 256m}
        limits: {memory: 1g}

networks:
  default:
    driver_opts: {encrypted: "true"}

volumes:
  data:
    labels:
      shoal.copies: "1"
      shoal.max-loss: 30s
      # Mount a network share at /mnt/backup on every node.
      shoal.backup: /mnt/backup/reader
      shoal.backup-schedule: "@hourly"
      shoal.backup-keep: 24h 7d 4w 12m
      shoal.backup-verify-schedule: "@weekly"
      shoal.backup-verify-command: >-
        rm -f $$PGDATA/postmaster.pid &&
        gosu postgres sh -c 'pg_ctl -w -t 3000 start && pg_amcheck --install-missing app'

configs:
  init: {file: init.sql}

secrets:
  admin-password: {external: true, name: reader-admin-password}
  db-password: {external: true, name: reader-db-password}
  postgres-password: {external: true, name: reader-postgres-password}
