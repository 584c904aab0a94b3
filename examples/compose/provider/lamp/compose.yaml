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
    depends_on:
      net: { condition: service_started }
      # `docker compose restart web` restarts the sidecar as well, and with it the wiring.
      web: { condition: service_started, restart: true }
      app: { condition: service_started, restart: true }
      db: { condition: service_started, restart: true }
    # NET_LINK is from the provider: net:lamp; so is NET_ADDRESS_DB, which is reserved: it takes
    # --reserved to use it, and between two containers of `db` nobody else gets it. A `$$` is a
    # `$` for the shell in there.
    post_start:
      - command: [sh, -c, "netpipe attach --reserved ${COMPOSE_PROJECT_NAME}-db-1 $$NET_LINK $$NET_ADDRESS_DB/24"]
      - command: [sh, -c, "netpipe attach ${COMPOSE_PROJECT_NAME}-app-1 $$NET_LINK 10.50.0.11/24"]
      - command: [sh, -c, "netpipe attach ${COMPOSE_PROJECT_NAME}-web-1 $$NET_LINK 10.50.0.10/24"]
    pre_stop:
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-web-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-app-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-db-1"]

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
