# Services that are in the LAN as hosts of their own: a macvlan on the host's card each, and an
# address from the LAN's DHCP server, which knows them by their names.
name: lan

services:
  web:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: httpd -f -p 80

  printer:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: httpd -f -p 80

  netpipe:
    extends: { file: ../netpipe.yaml, service: netpipe }
    depends_on:
      web: { condition: service_started, restart: true }
      printer: { condition: service_started, restart: true }
    # A process in the sidecar keeps each lease, for as long as the service runs.
    post_start:
      - command: [netpipe, attach, "--hold=background", "${COMPOSE_PROJECT_NAME}-web-1", "macvlan:${CARD:-eth0}", dhcp]
      - command: [netpipe, attach, "--hold=background", "${COMPOSE_PROJECT_NAME}-printer-1", "macvlan:${CARD:-eth0}", dhcp]
    pre_stop:
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-web-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-printer-1"]
