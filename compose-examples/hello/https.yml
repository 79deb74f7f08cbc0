# Adds a name with HTTPS to stack.yml:
#
#   orch deploy stack.yml https.yml
services:
  web:
    x-orch: {routes: [hello.localhost]}
