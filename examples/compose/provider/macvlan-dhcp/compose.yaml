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
    depends_on: [web, printer]
    post_start:
      - command: netpipe attach web macvlan:${CARD:-eth0} dhcp
      - command: netpipe attach printer macvlan:${CARD:-eth0} dhcp
