# A stack file for orch 0.2.0 with every key and label that has been renamed since.
services:
  file:
    image: web
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    x-orch:
      routes:
        - host: file.test
          port: 80
          allow: [192.0.2.0/24]
          passwords: users
          login: auth.test/verify
          public: [/hooks]
      autoscale: {max: 3, requests: 10, calm_period: 90s}
      docker_api_prefix: shop
  service-labels:
    image: web
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy:
      labels:
        orch.routes: label.test,port=80,allow=192.0.2.0/24,passwords=shop_users,login=auth.test/verify,public=/hooks
        orch.autoscale: max=3,requests=10,calm_period=90s
        orch.docker_api_prefix: shop
  container-label:
    image: web
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    labels:
      orch.docker_api_prefix: shop
secrets:
  users: {external: true, name: shop_users}
