#!/bin/sh
# Imitates the entrypoint of the official MySQL image, but runs PostgreSQL. On the first start, it sets the root
# password from MYSQL_ROOT_PASSWORD or MYSQL_ROOT_PASSWORD_FILE and creates the database MYSQL_DATABASE.
set -eu

[ "$1" = mysqld ] || exec "$@"

if [ "$(id -u)" = 0 ]; then
    chown postgres: "$PGDATA"
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi

if [ ! -s "$PGDATA/PG_VERSION" ]; then
    password=${MYSQL_ROOT_PASSWORD-$(cat "${MYSQL_ROOT_PASSWORD_FILE-/dev/null}")}
    if [ -z "$password" ]; then
        echo '[ERROR] [Entrypoint]: Database is uninitialized and password option is not specified' >&2
        exit 1
    fi
    echo "$password" >/tmp/password
    initdb --no-sync --username=root --pwfile=/tmp/password --auth-host=scram-sha-256
    rm /tmp/password
    echo "CREATE DATABASE ${MYSQL_DATABASE-test};" | postgres --single postgres
fi
exec postgres -c listen_addresses='*' -c unix_socket_directories= -c fsync=off
