http:
  routers:
    web: {rule: "PathPrefix(`/`)", service: web}
    hardened: {rule: "PathPrefix(`/hardened`)", service: hardened}
  services:
    web: {loadBalancer: {servers: [{url: "http://web"}]}}
    hardened: {loadBalancer: {servers: [{url: "http://hardened"}]}}
