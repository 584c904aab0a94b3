#!/usr/bin/env bash
# The site of docs/site.md with br_netfilter, connection tracking and Docker's own rules, and with fragments, IPv6 and a
# multicast querier. The emulated machine is too slow for three engines, so h2 gets a copy of h1's rules and runs the
# hooks' commands for namespaces, and h3 stays off.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"

RETRY_SECONDS=400

# within HOST NAMESPACE SCRIPT
within() { on "$1" nsenter "--net=/run/netns/$2" sh -ec "$3"; }

host h1 192.0.2.1/24
host_without_docker h2 192.0.2.2/24
ip link set lo up
ip address add 192.0.2.9/32 dev switch
ip route add 192.0.2.0/29 dev switch
start store.log netpipe kv serve --state-dir store --data-dir store/data --listen-client http://192.0.2.9:2379 --insecure

on h1 iptables-save >rules
shows MASQUERADE cat rules
on h2 iptables-restore "$WORK/rules"
for name in h1 h2; do
  # As Docker before 27.3 does, with a network that has IPv6.
  on "$name" sysctl -qw net.bridge.bridge-nf-call-{iptables,ip6tables}=1
  on "$name" ip6tables -t nat -A POSTROUTING -s fd17::/64 -j MASQUERADE
  on "$name" cp "$name.env" .env
  retry on "$name" block docs/site.md 'netpipe setup --kv' >/dev/null
done
# No agent runs, so the commands alone must get it right.
retry block docs/site.md 'h1# netpipe network add acme'
retry block docs/site.md 'h1# docker compose up' '1!d'
retry on h2 sh -c ". ./.env; $(grep -o 'netpipe tunnel add.*' h2/compose/site/compose.yaml)"

# Large datagrams cross the trunk, and no host tracks the tenants' connections.
for tenant in acme emca; do
  on h2 ip netns add $tenant
  retry on h2 netpipe attach netns:$tenant net:$tenant
  retry shows "^$tenant-h1\$" within h2 $tenant 'timeout 20 busybox wget -qO- 10.0.0.1'
  retry within h2 $tenant 'busybox ping -c 1 -W 5 -s 4000 10.0.0.1'
done
for name in h1 h2; do omits '=10\.0\.0\.' on "$name" cat /proc/net/nf_conntrack; done

# A querier in acme's VLAN leaves emca's IPv6 alone. A snooping bridge would forget its groups within a second.
for n in 1 2; do
  on "h$n" sh -ec 'ip link set br0 type bridge mcast_membership_interval 100; ip netns add six'
  retry on "h$n" netpipe attach netns:six br0 "fd20::$n/64" --vlan 20
done
on h2 sh -ec 'ip netns add router; ip link add router master br0 up type veth peer eth0 netns router'
retry on h2 netpipe vlan add br0 router 10 --pvid --untagged
within h2 router 'ip link add lan type bridge mcast_querier 1 \
    mcast_startup_query_interval 200 mcast_query_interval 200 mcast_query_response_interval 10
  ip link set eth0 master lan up; ip link set lan up'
retry within h2 router 'grep "Icmp6InGroupMembQueries.*[2-9]" /proc/net/snmp6'
retry within h1 six 'ip neigh flush all; busybox ping -c 1 -W 5 -s 4000 fd20::2'
