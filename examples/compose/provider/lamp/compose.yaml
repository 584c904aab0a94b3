# Three services on a private bridge, each with a fixed address and no other network: `web`
# answers for `app`, and `app` asks `db`.
name: lamp

services:
  net: # made by the netpipe on the host's PATH
    provider:
      type: netpipe
      options:
        bridge: br-lamp
        bridge-address: 10.50.0.1/24 # the host's own, to look at http://10.50.0.10/cgi-bin/index
        network: lamp
        subnet: 10.50.0.0/24
        range: 10.50.0.100-10.50.0.199
        address: [db=10.50.0.12, admin=10.50.0.9, spare=auto] # nobody else gets these

  db:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: nc -ll -p 3306 -e sh -c 'echo row 1 of the table'

  app:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: httpd -f -p 9000 -h /app
    depends_on: [db]
    configs:
      - { source: app, target: /app/cgi-bin/table, mode: 0755 }

  web:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: httpd -f -p 80 -h /www
    depends_on: [app]
    configs:
      - { source: web, target: /www/cgi-bin/index, mode: 0755 }

  netpipe:
    extends: { file: ../netpipe.yaml, service: netpipe }
    depends_on: [net, web, app, db]
    post_start:
      - command: netpipe attach web net:lamp 10.50.0.10/24
      - command: netpipe attach app net:lamp 10.50.0.11/24
      # The provider sets these variables, and has reserved the address. `$$` is a `$` for the sidecar's shell.
      - command: sh -c 'exec netpipe attach db $$NET_LINK $$NET_ADDRESS_DB/24 --reserved'

configs:
  app:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      nc 10.50.0.12 3306
  web:
    content: |
      #!/bin/sh
      printf 'Content-Type: text/plain\n\n'
      wget -q -O - http://10.50.0.11:9000/cgi-bin/table
