#!/bin/bash
# Takes over the volume as root, continues as mysql, and initialises an empty volume through a temporary server.
set -euo pipefail
[[ $1 != -* ]] || set -- mysqld "$@"
if ((UID == 0)); then
    chown -R mysql /var/lib/mysql
    exec gosu mysql "$0" "$@"
fi
if [[ ! -d /var/lib/mysql/mysql ]]; then
    "$@" --initialize-insecure
    "$@" --daemonize --skip-networking
    mysql -uroot <<SQL
CREATE DATABASE $MYSQL_DATABASE;
CREATE USER $MYSQL_USER IDENTIFIED BY '$(<"$MYSQL_PASSWORD_FILE")';
GRANT ALL ON $MYSQL_DATABASE.* TO $MYSQL_USER;
SQL
    cat /docker-entrypoint-initdb.d/*.sql | mysql -uroot "$MYSQL_DATABASE"
    mysqladmin -uroot shutdown
fi
exec "$@"
