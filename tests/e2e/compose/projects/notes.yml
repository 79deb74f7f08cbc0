# nginx before an application, a worker, a set-up service, PostgreSQL in ./data, and Redis without a named volume.
images: [nginx:1, python:3, postgres:17, redis:7]
change a variable: [.env, Shopping, Groceries]
edit a mounted file: [nginx.conf, /drafts, /private]
edit the source: [app/notes.py, first edition, second edition]
remove a service: worker

requests: [8080/add/$STEP, 8080/robots.txt]
ports: [8080, 5432]
services:
  proxy:
    files: [/etc/nginx/conf.d]
  app:
    names: [proxy, app, worker, db, redis]
    files: [/app]
  worker:
    commands:
      queue: redis-cli -h redis LLEN queue | grep -x 0
  db:
    commands:
      data directory: stat -c '%u %a' $PGDATA
      runs of initdb: psql -U postgres -Atc "SELECT count(*) FROM runs WHERE what = 'initdb'"
      runs of setup: psql -U postgres -Atc "SELECT count(*) FROM runs WHERE what = 'setup'"
  redis:
    commands:
      data directory: stat -c '%u:%g %a' /data
      index: redis-cli SORT index ALPHA
