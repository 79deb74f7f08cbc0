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

differences:
  # Under Compose, nginx keeps its old configuration until the restart.
  - in: "proxy.1: started"
    steps: [edit a mounted file]
    plan: notes_nginx-conf.*restarts tasks
  - in: GET 8080/robots.txt
    orch: /private
    steps: [edit a mounted file, edit the source]
    plan: notes_nginx-conf.*restarts tasks
  # Compose runs the set-up service in every `up`.
  - in: "db.1: runs of setup"
    orch: ^2$
    steps: [edit a mounted file]
    plan: "notes_setup: .*runs it again only if it has changed"
  - in: "db.1: runs of setup"
    orch: ^3$
    steps: [edit the source, restart, reboot, remove a service]
    plan: "notes_setup: .*runs it again only if it has changed"
