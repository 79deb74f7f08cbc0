#!/bin/bash
# Reads the secret and takes over the volume as root, continues as postgres, and initialises an empty volume.
set -euo pipefail
if ((UID == 0)); then
    chown -R postgres "$PGDATA"
    chmod 700 "$PGDATA"
    POSTGRES_PASSWORD=$(<"$POSTGRES_PASSWORD_FILE") exec gosu postgres "$0" "$@"
fi
if [[ ! -e $PGDATA/PG_VERSION ]]; then
    initdb --pwfile=<(echo "$POSTGRES_PASSWORD") # needs /dev/fd
    pg_ctl start --wait --options=--listen-addresses=
    find /docker-entrypoint-initdb.d -name '*.sql' -exec cat {} + | psql --set ON_ERROR_STOP=1
    pg_ctl stop --wait
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
