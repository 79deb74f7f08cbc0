# HAProxy finds two replicas through DNS. Each replica has an anonymous volume, and the variable is a build argument.
images: [haproxy:2, busybox:1]
change a variable: [.env, daylight, midnight]
edit a mounted file: [haproxy/haproxy.cfg, calm, stormy]
edit the source: [web/index.html, Welcome, Good evening]
remove a service: maintenance

requests: [8080/, 8080/theme, 8080/weather]
ports: [8080, 8082]
services:
  haproxy:
    names: [web, maintenance]
    files: [/usr/local/etc/haproxy]
  web:
    replicas: 2
    commands:
      sessions: touch /sessions/$STEP; ls /sessions
      # Replicas that shared a volume would see each other's file.
      users of the volume: mkdir -p /sessions/.$STEP; touch /sessions/.$STEP/$(hostname); ls /sessions/.$STEP | wc -l
  maintenance: {}

differences:
  - in: "haproxy.1: addresses of web"
    orch: ^1$
    plan: "balancer_web: .*one virtual IP"
  # Under Compose, HAProxy keeps its old configuration until the restart.
  - in: "haproxy.1: started"
    steps: [edit a mounted file]
    plan: balancer_shipped-haproxy.*restarts tasks
  - in: GET 8080/weather
    orch: stormy
    steps: [edit a mounted file, edit the source]
    plan: balancer_shipped-haproxy.*restarts tasks
