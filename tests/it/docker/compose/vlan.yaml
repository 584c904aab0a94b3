# Two tenants on one bridge, each in a VLAN and with a network of its own: they use the same
# addresses and never meet.
name: tenants

x-tenant: &tenant
  image: ${IMAGE:-busybox}
  network_mode: none
  init: true
  command: httpd -f -p 80

services:
  acme: # both name the same bridge; it goes with the last of them
    provider:
      type: netpipe
      options: &acme
        bridge: ${BRIDGE:-br-tenants}
        datapath: ${DATAPATH:-} # for BRIDGE=ovs:NAME: netdev where the kernel cannot switch
        vlan: 10
        network: acme
        subnet: 10.60.0.0/24

  emca:
    provider:
      type: netpipe
      options:
        <<: *acme
        vlan: 20
        network: emca

  acme-web: *tenant
  acme-db: *tenant
  emca-web: *tenant
  emca-db: *tenant

  netpipe:
    extends: { file: ../../../../examples/compose/provider/netpipe.yaml, service: netpipe }
    depends_on:
      acme: { condition: service_started }
      emca: { condition: service_started }
      acme-web: { condition: service_started, restart: true }
      acme-db: { condition: service_started, restart: true }
      emca-web: { condition: service_started, restart: true }
      emca-db: { condition: service_started, restart: true }
    # The network says in which VLAN its members are.
    post_start:
      - command: [netpipe, attach, "${COMPOSE_PROJECT_NAME}-acme-web-1", "net:acme", 10.60.0.10/24]
      - command: [netpipe, attach, "${COMPOSE_PROJECT_NAME}-acme-db-1", "net:acme", 10.60.0.11/24]
      - command: [netpipe, attach, "${COMPOSE_PROJECT_NAME}-emca-web-1", "net:emca", 10.60.0.10/24]
      - command: [netpipe, attach, "${COMPOSE_PROJECT_NAME}-emca-db-1", "net:emca", 10.60.0.12/24]
    pre_stop:
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-acme-web-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-acme-db-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-emca-web-1"]
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-emca-db-1"]
