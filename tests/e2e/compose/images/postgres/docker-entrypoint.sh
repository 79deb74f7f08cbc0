#!/bin/sh
# Takes over the data directory as root, continues as postgres, and initialises the directory if it is empty.
set -eu
if [ "$(id -u)" = 0 ]; then
    chown -R postgres "$PGDATA"
    chmod 700 "$PGDATA"
    exec /bin/setpriv --reuid postgres --regid postgres --clear-groups "$0" "$@"
fi
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --no-sync --pwfile /tmp/password
    pg_ctl start --wait --options=--listen-addresses=
    find /docker-entrypoint-initdb.d -name '*.sql' -exec cat {} + | psql --set ON_ERROR_STOP=1
    pg_ctl stop --wait
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
