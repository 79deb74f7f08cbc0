# A static site, and a preview that is published only on the server itself.
images: [nginx:1, busybox:1]
modes: {public/private.txt: "600"}
change a variable: [.env, ann@, bob@]
edit a mounted file: [public/index.html, Mondays, Fridays]
edit the source: [drafts/index.html, Spring, Summer]
remove a service: preview

requests: [8080/, 8080/home.html, 8080/css/site.css, 8080/private.txt, 8080/contact, 8080/address]
ports: [8080, 8081]
services:
  web:
    names: [web, preview]
    files: [/usr/share/nginx/html, /etc/nginx/templates]
    commands:
      can write the site: touch /usr/share/nginx/html/new 2>/dev/null && echo yes || echo no
      can write the template: (true >>/etc/nginx/templates/default.conf.template) 2>/dev/null && echo yes || echo no
      files outside volumes: mkdir -p /tmp/steps; touch /tmp/steps/$STEP; ls /tmp/steps | grep -c edit-the-source || true
  preview:
    commands:
      page: wget -qO- 127.0.0.1

differences:
  - in: "web.1: can write the template"
    orch: "no"
    plan: "site_web: ./site.conf.template is mounted read-only"
  - in: "web.1: started"
    steps: [edit a mounted file]
    plan: site_shipped-public.*restarts tasks
  - in: "web.1: files outside volumes"
    steps: [restart, reboot, remove a service]
    plan: "site_web: .*files outside volumes are lost"
  - in: GET 8080/address
    orch: CLIENT
    plan: "site_web: .*hides the client's address"
