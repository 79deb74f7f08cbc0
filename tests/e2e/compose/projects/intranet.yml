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
      scratch: touch /scratch/$STEP; stat -fc %T /scratch
      sessions: printf 'SADD steps %s\r\nSORT steps ALPHA\r\nQUIT\r\n' $STEP | nc sessions 6379 | grep '^[a-z]'
  store: {}
  search:
    names: [company-wiki, store, sessions]
  statistics: {}

differences:
  - in: 'wiki.1: \$BANNER'
    plan: "compose.override.yaml: it is not merged"
  - in: "wiki.1: addresses of (wiki|company-wiki|its hostname)"
    orch: ^2$
    plan: "intranet_wiki: .*an address on each network"
  - in: "wiki.1: addresses of intranet-search-1"
    plan: intranet-search-1 does not resolve. Use 1.search
  - in: "wiki.1: (owner|mode) of .*"
    orch: ^(0:0|-r--r--r--)$
    plan: "intranet_wiki: Secrets and configs belong to root"
  - in: "wiki.1: started"
    steps: [edit a mounted file]
    plan: intranet_motd.*restarts tasks
