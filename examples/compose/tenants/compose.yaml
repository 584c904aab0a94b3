# One stack for each customer. Each has the subnet 10.1.0.0/24 and a `db` of its own.
#
#   netpipe network add acme --tenant acme --subnet 10.1.0.0/24
#   netpipe network add emca --tenant emca --subnet 10.1.0.0/24
#   PORT=8081 docker compose -p acme up -d
#   PORT=8082 docker compose -p emca up -d
#   docker compose -p acme exec web wget -qO- db
services:
  web:
    image: ${IMAGE:-busybox}
    init: true
    command: sh -c 'echo web of ${COMPOSE_PROJECT_NAME} >index.html; exec httpd -f'
    ports: ["${PORT:-8080}:80"]
  db:
    image: ${IMAGE:-busybox}
    init: true
    command: sh -c 'echo db of ${COMPOSE_PROJECT_NAME} >index.html; exec httpd -f'

networks:
  default: { name: "${COMPOSE_PROJECT_NAME}", external: true }
