#!/usr/bin/env bash
# The site of docs/site.md with br_netfilter, connection tracking and Docker's own rules, and with fragments, IPv6 and a
# multicast querier.
# shellcheck source=tests/pages/site.sh
. "$(dirname "${BASH_SOURCE[0]}")/site.sh"

# filter_bridges HOST: does what Docker before 27.3 does, and shortens the bridge's memory of multicast groups.
filter_bridges() {
  on "$1" sysctl -qw net.bridge.bridge-nf-call-{iptables,ip6tables}=1
  shows MASQUERADE on "$1" iptables -t nat -S
  on "$1" ip6tables -t nat -A POSTROUTING -s fd17::/64 -j MASQUERADE
  on "$1" ip link set br0 type bridge mcast_membership_interval 100
}

# sends_large_datagrams HOST: there, each tenant gets answers from all of its servers, and the host tracks none of them.
sends_large_datagrams() {
  local tenant
  for tenant in acme emca; do
    retry inside "$1" "$tenant" "for n in 1 2 3; do ping -c 1 -W 5 -s 4000 10.0.0.\$n; done" >/dev/null
  done
  omits '=10\.0\.0\.' on "$1" cat /proc/net/nf_conntrack
}

say "Large datagrams cross the trunk"
for name in "${hosts[@]}"; do filter_bridges "$name"; done
sends_large_datagrams h1

say "A querier in acme's VLAN leaves emca's IPv6 alone"
for n in 1 2; do
  answered on "h$n" netpipe netns add six
  answered on "h$n" netpipe attach netns:six br0 "fd20::$n/64" --vlan 20
done
on h1 sh -ec 'ip netns add router; ip link add router master br0 up type veth peer eth0 netns router'
answered on h1 netpipe vlan add br0 router 10 --pvid --untagged
on h1 nsenter --net=/run/netns/router sh -ec 'ip link add lan type bridge mcast_querier 1 \
    mcast_startup_query_interval 200 mcast_query_interval 200 mcast_query_response_interval 10
  ip link set eth0 master lan up; ip link set lan up'
retry on h1 nsenter --net=/run/netns/router grep 'Icmp6InGroupMembQueries.*[2-9]' /proc/net/snmp6
retry on h1 nsenter --net=/run/netns/six sh -ec 'ip neigh flush all; busybox ping -c 1 -W 5 -s 4000 fd20::2'

say "h3 loses power, and boots again"
power_cycle h3
filter_bridges h3
sends_large_datagrams h3
