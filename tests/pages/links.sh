#!/usr/bin/env bash
# The blocks that need VLAN filtering, GRE or netem. No engine runs beside such a kernel in the tests, so the containers
# are network namespaces.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
netns='s/ (web|db) / netns:\1 /'

netpipe netns add web
netpipe netns add db
block docs/vlan.md 'netpipe attach web br0' "$netns"
shows ' 10 PVID' bridge vlan
shows ' 20 PVID' bridge vlan
fails ip netns exec web ping -c 1 -W 1 10.0.0.6

# Another native VLAN would cut off the host's untagged addresses, so the block needs an uplink without them.
netpipe bridge port add br0 eth0 --take-address
fails netpipe vlan add br0 eth0 5 --pvid --untagged
netpipe bridge port del br0 eth0
ip address flush dev eth0
netpipe bridge port add br0 eth0
block docs/vlan.md 'netpipe vlan add br0 eth0'
shows ' 29$' bridge vlan show dev eth0
shows ' 5 PVID Egress Untagged' bridge vlan show dev eth0
ip link add link br0 name br0.10 up type vlan id 10
ip address add 10.0.0.1/24 dev br0.10
reaches web 10.0.0.1

block docs/shape.md 'netpipe shape web --rate' "$netns"
shows 'delay 100ms +10ms loss 0.1%' ip netns exec web tc qdisc

host h1 192.0.2.1/24
on h1 block docs/tunnel.md 'netpipe tunnel add gretap acme'
shows ' 10 PVID' on h1 bridge vlan show dev acme
shows ' 20 PVID' on h1 bridge vlan show dev emca

host h4 192.0.2.4/24
on h4 block docs/tunnel.md 'netpipe tunnel add gretap wan'
shows 'trunk.* 10,20,30$' on h4 netpipe tunnel show wan
