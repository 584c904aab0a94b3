# Three replicas of nginx behind one name and one port. Only healthy replicas get new connections. In a fabric,
# port 443 is open on every host; run the project on several hosts to get more replicas.
#
#   netpipe network add shop --tenant acme --subnet 10.1.0.0/24
#   docker compose up -d --wait
#   curl http://localhost:443/                     # a replica's name, and the client's address
#   docker compose run --rm api curl http://api:8000/
#   netpipe service show api
services:
  api:
    image: ${IMAGE:-nginx}
    restart: unless-stopped
    deploy: { replicas: 3 }
    labels: { netpipe.service: api, netpipe.publish: "fabric:443:8000" }
    healthcheck:
      test: [CMD, curl, -f, "http://localhost:8000/health"]
      interval: 1s
    configs: [{ source: nginx, target: /etc/nginx/nginx.conf }]
    # A replica gets no new connections once it has had its stop signal. Some are on their way then, so nginx
    # accepts them for one more second, and then finishes its requests.
    stop_signal: SIGTERM
    command: [sh, -c, "trap 'sleep 1; nginx -s quit; wait' TERM; nginx & wait"]

configs:
  nginx:
    content: |
      daemon off;
      pid /run/nginx.pid;
      events {}
      http {
        access_log off;
        server {
          listen 8000;
          location = /health { return 204; }
          location / { return 200 "$$hostname $$remote_addr\n"; }
        }
      }

networks:
  default: { name: shop, external: true }
