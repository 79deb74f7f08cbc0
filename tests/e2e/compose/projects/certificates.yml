# nginx reads directories that other services write, as with certbot. The directories do not exist at first.
images: [nginx:1, alpine/openssl:3, busybox:1]
change a variable: [.env, token-one, token-two]
edit a mounted file: [nginx/site.conf, Use HTTPS, Please use HTTPS]
edit the source: [renew/renew.sh, staging, production]
remove a service: renew

requests: [8080/]
ports: [8080, 8443]
services:
  nginx:
    names: [nginx, renew]
    files: [/etc/letsencrypt/issued]
    commands:
      challenge: wget -qO- 127.0.0.1/challenge
      key: stat -Lc '%u:%g %a' /etc/letsencrypt/live/example.com/privkey.pem
      directories: stat -c '%u:%g %a' /etc/letsencrypt /var/www/certbot
      can write: touch /etc/letsencrypt/new 2>/dev/null && echo yes || echo no
      runs of announce: wc -l </var/www/certbot/announcements
  renew:
    commands:
      subject: openssl x509 -noout -subject -in /etc/letsencrypt/live/example.com/cert.pem

differences:
  # Under Compose, nginx keeps its old configuration until the restart.
  - in: "nginx.1: started"
    steps: [edit a mounted file]
    plan: certificates_shipped-nginx.*restarts tasks
  - in: GET 8080/
    orch: Please
    steps: [edit a mounted file, edit the source]
    plan: certificates_shipped-nginx.*restarts tasks
  # Compose runs a finished service in every `up`.
  - in: "nginx.1: runs of announce"
    orch: ^1$
    steps: [change a variable, edit a mounted file, edit the source, restart, reboot, remove a service]
    plan: "certificates_announce: .*runs it again only if it has changed"
