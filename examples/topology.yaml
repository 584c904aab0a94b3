# yaml-language-server: $schema=topology.schema.json
#
# A topology: networks, bridges, tunnels and attachments of one host.
#
#   netpipe plan -f examples/topology.yaml     what would change
#   netpipe apply -f examples/topology.yaml    make it so; again: nothing changes
#   netpipe export                             the file of what is there
#
# Each key is an option of the command for that thing (`netpipe attach --help` and so on), with
# the same spelling and the same grammar of its values. A key that may be given several times
# takes one value or a list, and has a plural as well: `address`, `addresses`.

version: 1

# What this file calls itself: what it made, and nothing else, goes with
# `netpipe apply --prune` once it has left the file.
name: shop

# As `netpipe network add`: where `auto` draws its addresses from.
networks:
  shop:
    bridge: br-shop
    subnet: 10.20.0.0/24
    gateway: 10.20.0.1
    exclude: 10.20.0.2-10.20.0.9

# As `netpipe bridge add`. Ports of the host's own: `port: eth1`, or to have the bridge take its
# addresses `port: [{name: eth1, take-address: true, confirm: 10}]`.
bridges:
  br-shop:
    address: 10.20.0.1/24

# As `netpipe tunnel add`; `peer` lists further hosts of a VXLAN, as `netpipe tunnel peer add`.
tunnels:
  vx20:
    kind: vxlan
    remote: 192.0.2.20
    vni: 20
    bridge: br-shop

# As `netpipe attach`, by target. Those here are namespaces of `netpipe netns add`; a container is
# named as it is: `web:`.
attachments:
  netns:shop-web:
    - link: net:shop
      ifname: eth1
      address: auto
      default-route: true
  netns:shop-db:
    - link: net:shop
      ifname: eth1
      address: 10.20.0.30/24
      # As `netpipe shape`.
      shape:
        rate: 100mbit
    - link: veth:netns:shop-web
      ifname: direct0
      address: 10.21.0.1/30
      peer-ifname: direct0
      peer-address: 10.21.0.2/30
