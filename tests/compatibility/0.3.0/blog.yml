# A Compose project in the recorded cluster. The variable TITLE is stored with the stack, and the image has a VOLUME.
services:
  web:
    image: blog:1
    entrypoint: [/busybox]
    command: [httpd, -f, -h, /pages]
    stop_signal: KILL
    environment: {TITLE: "${TITLE:-untitled}"}
    volumes: [/bin/busybox:/busybox:ro, ./pages:/pages:ro]
    x-orch:
      stop_delay: 0s
      routes:
        - host: blog.localhost
          port: 80
          redirects: {/old: /}
          headers: {X-Frame-Options: DENY}
          compress: true
          rate_limit: [100/s]
