# caddy/compose.yaml
services:
  proxy:
    image: caddy
    restart: unless-stopped
    ports: ["80:80", "443:443"]
    volumes: [./Caddyfile:/etc/caddy/Caddyfile:ro, data:/data]
    labels: {netpipe.in: 80 443 from any}
volumes:
  data:
networks:
  default: {name: shop, external: true}
