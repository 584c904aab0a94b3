# One subnet on two hosts: each has a bridge, and a GRE tunnel to the other host in it. The same
# project runs on both; LOCAL, REMOTE and ADDRESS differ.
name: wan

services:
  net:
    provider:
      type: netpipe
      options:
        bridge: ${BRIDGE:-br-wan}
        datapath: ${DATAPATH:-} # for BRIDGE=ovs:NAME: netdev where the kernel cannot switch
        network: wan
        subnet: 10.70.0.0/24
        tunnel: gre-wan
        kind: gretap
        local: ${LOCAL?give the address of this host}
        remote: ${REMOTE?give the address of the other host}
        key: 7070

  node:
    image: ${IMAGE:-busybox}
    network_mode: none
    init: true
    command: httpd -f -p 80

  netpipe:
    extends: { file: ../../../../examples/compose/provider/netpipe.yaml, service: netpipe }
    depends_on:
      net: { condition: service_started }
      node: { condition: service_started, restart: true }
    post_start:
      # The link's MTU is what the tunnel leaves.
      - command: [sh, -c, "netpipe attach ${COMPOSE_PROJECT_NAME}-node-1 $$NET_LINK ${ADDRESS?}"]
    pre_stop:
      - command: [netpipe, detach, "${COMPOSE_PROJECT_NAME}-node-1"]
