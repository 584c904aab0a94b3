http:
  routers:
    by-name: { rule: Host(`by-name`), service: by-name }
  services:
    by-name: { loadBalancer: { servers: [{ url: "http://custom" }] } }
