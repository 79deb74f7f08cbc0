# Many ways to set a variable or to name a container, with two networks, profiles, a secret and an override file.
images: [redis:7, busybox:1]
change a variable: [wiki.env, english, spanish]
edit a mounted file: [motd.txt, noon, sunset]
edit the source: [wiki/index.html, Main page, Start page]
remove a service: statistics

requests: [8080/, 8080/motd]
ports: [8080, 6379]
services:
  wiki:
    names: [wiki, company-wiki, store, sessions, keyvalue, redis.internal, intranet-search-1, statistics, debugger]
    files: [/run/secrets/admin_password, /www/motd]
    commands:
      mail server: grep mail.example.com /etc/hosts | cut -f1
      scratch: touch /scratch/$STEP; stat -fc %T /scratch; stat -c %a /scratch
      sessions: printf 'SADD steps %s\r\nSORT steps ALPHA\r\nQUIT\r\n' $STEP | nc sessions 6379 | grep '^[a-z]'
  store: {}
  search:
    names: [company-wiki, store, sessions]
  statistics: {}
