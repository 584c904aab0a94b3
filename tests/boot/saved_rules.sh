#!/usr/bin/env bash
# Runs on a machine with `netpipe setup`: creates each kind of table, and has nft save and load the rules of each namespace.
# Prints the names of the tables.
set -euo pipefail

{
  netpipe fabric init --transport vxlan >/dev/null
  netpipe network add shop --tenant acme --subnet 10.1.0.0/24 --subnet fd00:1::/64
  netpipe network add flat --tenant acme --subnet 10.2.0.0/24 --subnet fd00:2::/64 --layer2
  netpipe network add mail --tenant emca --subnet 10.3.0.0/24 --exit 192.0.2.10
  netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --subnet fd00::/64 --nat
  for name in api db flat mail web; do netpipe netns add $name; done
  netpipe attach netns:api net:shop --service api -p fabric:443:8000
  netpipe attach netns:db net:shop --in '5432 from api' --out 'example.com:443, 192.0.2.0/24' -p 5432:5432
  netpipe attach netns:flat net:flat
  netpipe attach netns:mail net:mail
  netpipe attach netns:web net:lan --port-security --host-ifname end0 -p 8080:80
  netpipe attach host net:shop --in '80 from api'
  netpipe tunnel add vxlan vx4 --vni 4 --remote 192.0.2.1
  ip address add 2001:db8::10/64 dev eth0 nodad
  netpipe tunnel add vxlan vx6 --vni 6 --remote 2001:db8::1
  docker run -d --name client --network shop busybox sleep inf
  docker run -d --name admin --network mail --cap-add NET_ADMIN busybox sleep inf
} >&2

for netns in /proc/1/ns/net $(docker inspect -f '/proc/{{.State.Pid}}/ns/net' client admin) /run/netns/netpipe-*; do
  # Docker's own tables need iptables-restore.
  nsenter --net="$netns" nft list ruleset | sed -n '/^table .* netpipe-/,/^}/p' >/run/saved
  # As at a boot, there are no links. Only older kernels need the secured port.
  # A container has its link before it starts.
  unshare --net sh -ec 'ip link add end0 type veth
    if grep -q netpipe-access-guard /run/saved; then ip link add eth0 type veth; fi
    nft -f /run/saved'
  sed -n 's/^table \(.*\) {.*/\1/p' /run/saved
done
