# A registry that runs as the owner of ./data, which has content. Only that owner can read the configuration.
images: [registry:2, busybox:1]
modes: {config.yml: "600", data: "700"}
change a variable: [.env, warn, debug]
edit a mounted file: [config.yml, platform, delivery]
edit the source: [browser/index.html, Our images, All images]
remove a service: backup

requests: [5000/v2/]
ports: [5000, 8080]
services:
  registry:
    names: [registry, browser, backup]
    files: [/etc/docker/registry/config.yml, /var/lib/registry -maxdepth 2]
    commands:
      header: wget -SqO /dev/null 127.0.0.1:5000/v2/ 2>&1 | grep X-Team
      upload: wget -qO- --post-data '' 127.0.0.1:5000/v2/$STEP/blobs/uploads/
  browser:
    commands:
      page: wget -qO- 127.0.0.1:8080
      repositories: ls /www/storage/registry/v2/repositories
      can write: touch /www/storage/new 2>/dev/null && echo yes || echo no
  backup:
    commands:
      backup: tar -tf /backups/registry.tar | grep README

differences:
  # Under Compose, the registry keeps its old configuration until the restart.
  - in: "registry.1: started"
    steps: [edit a mounted file]
    plan: registry_config-yml.*restarts tasks
  - in: "registry.1: header"
    orch: delivery
    steps: [edit a mounted file, edit the source]
    plan: registry_config-yml.*restarts tasks
