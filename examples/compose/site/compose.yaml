# Two VLAN tenants with one subnet, on three hosts that GRE connects. docs/site.md has the commands.
name: site

x-web: &web
  image: ${IMAGE:-busybox}
  command: sh -c 'hostname >index.html; exec httpd -f'
  init: true
  network_mode: none # on Docker's own network, the tenants would reach each other
  restart: always

services:
  acme: { <<: *web, hostname: "acme-${HOST:?copy this host's settings to .env}" }
  emca: { <<: *web, hostname: "emca-${HOST}" }

  netpipe:
    extends: { file: /etc/netpipe/compose.yaml, service: netpipe }
    depends_on: [acme, emca]
    post_start:
      - command: netpipe tunnel add gretap wan --remote ${PEER1} --remote ${PEER2} --key 7 --bridge br0 --trunk 10,20
      - command: netpipe attach acme net:acme --alias web-${HOST}
      - command: netpipe attach emca net:emca --alias web-${HOST}
