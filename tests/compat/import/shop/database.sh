#!/bin/sh
# Runs PostgreSQL on the volume. It holds a lock in a directory that all hosts and both clusters
# share, so a second database that runs at the same time leaves evidence.
set -eu
exec 9>>/witness/lock
flock -n 9 || hostname >>/witness/two-writers

cd /servers/postgresql
if ! [ -d /data/pg ]; then
    echo created >>/witness/databases
    ./initdb --no-sync --wal-segsize=1 --auth=md5 --pwfile=/run/secrets/password /data/pg
    echo 'host all all all md5' >>/data/pg/pg_hba.conf
    echo 'create table orders (id int primary key)' | ./postgres --single -D /data/pg
    # The template databases have two thirds of the files, whose copies are slow to delete.
    [ "$KEEP_TEMPLATES" = 1 ] || rm -r /data/pg/base/1/* /data/pg/base/4/*
fi
exec ./postgres -D /data/pg -k '' -h '*' -c shared_buffers=8MB 2>>/witness/postgres.log
