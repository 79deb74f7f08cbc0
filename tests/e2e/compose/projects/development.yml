# The whole project is mounted over the image's copy, and an anonymous volume keeps the installed packages visible.
images: [python:3, redis:7, busybox:1]
change a variable: [.env, quiet, verbose]
edit a mounted file: [templates/index.html, world, colleague]
edit the source: [Dockerfile, alpha, beta]
remove a service: shell

requests: [8000/templates/, 8000/vendor/installed.txt]
ports: [8000, 6379]
services:
  web:
    names: [web, cache, shell]
    files: [/app/templates, /app/vendor/installed.txt]
    commands:
      project directory: stat -c '%u:%g %a' /app
      packages: touch vendor/$STEP; ls vendor
      uploads: mkdir -p uploads; touch uploads/$STEP; ls uploads
      cache: redis-cli -h cache SADD steps $STEP >/dev/null && redis-cli -h cache SORT steps ALPHA
  cache: {}
  shell:
    commands:
      uploads: ls uploads
      packages: ls vendor

differences:
  - in: "GET 8000/templates/|web.1: content of /app/templates/index.html"
    orch: Hello, world
    steps: [edit a mounted file, edit the source, restart, reboot, remove a service]
    plan: "development_web.*: .* is filled only once"
