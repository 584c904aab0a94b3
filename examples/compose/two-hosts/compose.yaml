# One stack on two hosts of a fabric (docs/fabric.md). Each host has this file, and starts its part.
#
#   h1# netpipe network add stack
#   h1# docker compose up -d --no-deps db
#   h2# docker compose up -d --no-deps web
#   h2# docker compose exec web wget -qO- db
name: stack

services:
  db:
    image: ${IMAGE:-busybox}
    init: true
    command: sh -c 'echo row 1 of the table >index.html; exec httpd -f'
  web:
    image: ${IMAGE:-busybox}
    init: true
    command: httpd -f

networks:
  default: { name: stack, external: true }
