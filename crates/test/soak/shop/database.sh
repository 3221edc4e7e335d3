#!/bin/bash
# Runs PostgreSQL on the volume, and records when this task is alive so that the test can see two
# of them overlap.
set -eu

# A timed read sleeps without starting a process.
exec 3<> <(:)
while echo "$NODE $HOSTNAME" >>/witness/writers; do read -r -t 0.2 -u 3 || true; done &

cd /servers/postgresql
if ! [ -d /data/pg ]; then
    rm -rf /data/new
    ./initdb --no-sync --wal-segsize=1 --auth=md5 --pwfile=/run/secrets/password /data/new
    echo 'host all all all md5' >>/data/new/pg_hba.conf
    echo 'create table orders (name text primary key)' | ./postgres --single -D /data/new
    mv /data/new /data/pg
fi
exec ./postgres -D /data/pg -k '' -h '*' -c shared_buffers=8MB -c recovery_init_sync_method=syncfs
