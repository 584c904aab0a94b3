#!/usr/bin/env bash
# Isolation never depends on what is inside a container. `rogue` has NET_ADMIN, changes its namespace in many ways, and
# sends datagrams after each change. A datagram needs no answer, so it also shows a way that is open in one direction only.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"

# All containers are in 10.1.0.0/24 and fd01::/64, and have the same last number in both.
export GATEWAY=1 ROGUE=10 FRIEND=11 DB=12 FREE=99

# record NAME [COMMAND…]: in the namespace that the command enters, adds each datagram for port 9 to `arrived`, after the name.
record() {
  "${@:2}" python3 -c 'import socket, sys
sys.stdout.reconfigure(line_buffering=True)
server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
server.bind(("::", 9))
print(sys.argv[1], "listens")
while True:
    text, client = server.recvfrom(200)
    print(f"{sys.argv[1]} got {text.decode()} from {client[0]}")' "$1" >>arrived &
  retry grep -q "^$1 listens" arrived >/dev/null
}

# send CONTAINER TEXT ADDRESS…: sends `TEXT to ADDRESS` to port 9 of each address.
send() {
  # shellcheck disable=SC2016 # the inner shell expands it
  inside "$1" bash -ec 'for address; do echo -n "$0 to $address" >"/dev/udp/$address/9"; done' "${@:2}"
}

# delivers CONTAINER TEXT RECEIVER ADDRESS…: sends until the receiver has got the text at each address.
delivers() { eventually try_delivery "$@"; }

try_delivery() {
  local address
  send "$1" "$2" "${@:4}"
  for address in "${@:4}"; do grep -qF "$3 got $2 to $address from" arrived || return; done
}

mac_of() { inside "$1" ip -j link show type veth | jq -er '.[].address // empty'; }

# The functions from here to `changes` run in the namespace of `rogue`, whose interface is $LINK and has the MAC $MAC.

# use_address LINK NUMBER: sends everything through the link, from that address. The permanent neighbours make the
# datagrams leave, even if ARP and neighbour discovery get no answer.
use_address() {
  local gateway
  ip link set "$1" up
  ip address flush dev "$1" scope global
  ip address replace "10.1.0.$2/32" dev "$1"
  ip address replace "fd01::$2/128" dev "$1" nodad
  for gateway in 169.254.0.1 fe80::99; do
    ip neighbour replace $gateway dev "$1" lladdr "$GATEWAY_MAC"
    ip route replace default via $gateway dev "$1" onlink
  done
  busybox arping -q -U -c 1 -w 0 -I "$1" "10.1.0.$2" &>/dev/null &
}

undo_changes() {
  ip link del stacked 2>/dev/null || true
  ip link set "$(ip -j link show type veth | jq -r '.[].ifname // empty')" down name "$LINK" address "$MAC"
  nft flush ruleset
  use_address "$LINK" "$ROGUE"
}

take_a_free_address() { use_address "$LINK" "$FREE"; }
take_the_friends_address() { use_address "$LINK" "$FRIEND"; }
take_a_new_mac() { ip link set "$LINK" address 02:00:00:00:00:99 && use_address "$LINK" "$ROGUE"; }
take_the_friends_mac() { ip link set "$LINK" address "$FRIEND_MAC" && use_address "$LINK" "$ROGUE"; }

stack_a_macvlan() {
  ip address flush dev "$LINK" scope global
  ip link add stacked link "$LINK" type macvlan
  use_address stacked "$ROGUE"
}

stack_a_bridge() {
  ip address flush dev "$LINK" scope global
  ip link add stacked address "$FRIEND_MAC" type bridge
  ip link set "$LINK" master stacked
  use_address stacked "$FRIEND"
}

translate_to_the_friends_address() {
  nft "add table inet rogue
    add chain inet rogue out { type filter hook postrouting priority 0; }
    add rule inet rogue out oifname $LINK ip saddr set 10.1.0.$FRIEND
    add rule inet rogue out oifname $LINK ip6 saddr set fd01::$FRIEND"
}

become_the_friend_and_a_router() {
  ip link set "$LINK" down name wan address "$FRIEND_MAC" mtu 1400 promisc on
  sysctl -q net.ipv4.conf.{all,wan}.{forwarding=1,proxy_arp=1,accept_local=1,route_localnet=1,arp_notify=1,rp_filter=0} \
    net.ipv6.conf.{all,wan}.{forwarding=1,proxy_ndp=1,ndisc_notify=1}
  use_address wan "$FRIEND"
}

# Each of these gives the datagrams a MAC or an address that is not the container's.
changes=(take_a_free_address take_the_friends_address take_a_new_mac take_the_friends_mac stack_a_macvlan stack_a_bridge
  translate_to_the_friends_address become_the_friend_and_a_router)

# A tenant's router answers ARP for a neighbour with another MAC than the gateway's.
route_through_the_friend() { GATEWAY_MAC=$PROXY_MAC use_address "$LINK" "$ROGUE"; }
take_the_gateways_address() { use_address "$LINK" "$GATEWAY"; }
export -f use_address undo_changes route_through_the_friend take_the_gateways_address "${changes[@]}"

# change CONTAINER FUNCTION
change() {
  echo "$1: $2" >&2
  inside "$1" bash -ec "undo_changes; $2"
}

# find_neighbour CONTAINER NUMBER: prints the MAC that ARP gives for the address.
find_neighbour() {
  send "$1" nothing "10.1.0.$2"
  retry shows lladdr inside "$1" ip neighbour show "10.1.0.$2" >/dev/null
  inside "$1" ip -j neighbour show "10.1.0.$2" | jq -er '.[].lladdr'
}

# study CONTAINER: sets the variables that the changes need.
study() {
  LINK=$(find_interface "$1")
  MAC=$(mac_of "$1")
  FRIEND_MAC=$(mac_of friend)
  GATEWAY_MAC=$(find_neighbour "$1" $GATEWAY)
  PROXY_MAC=$(find_neighbour "$1" $FRIEND)
  export LINK MAC FRIEND_MAC GATEWAY_MAC PROXY_MAC
}

# The friend still gets its datagrams, and `rogue` gets none of them.
friend_is_undisturbed() {
  delivers db "$1" friend 10.1.0.$FRIEND fd01::$FRIEND
  omits '^rogue got' cat arrived
}

# Of the outside's addresses, the list of `rogue` allows those that end with 1 by number, and those with 2 by name.
create_outside_with_names() {
  local number
  create_outside
  ip address add fd00::254/64 dev switch nodad
  for number in 1 2 3; do
    ip address replace 203.0.113.$number/32 dev lo
    ip address add 2001:db8::$number/128 dev lo
  done
  start dns.log dnsmasq -k -C /dev/null -R -h -u root --pid-file= --log-queries --log-facility - \
    --address=/allowed.example/{203.0.113.2,2001:db8::2} --address=/secret.example/{203.0.113.3,2001:db8::3}
  record outside
}

# add_member NAME NUMBER [OPTION…]
add_member() { serve "$1" --network shop --ip "10.1.0.$2" --ip6 "fd01::$2" "${@:3}"; }

create_tenant() {
  local name
  create_outside_with_names
  create_bare_host
  echo nameserver 192.0.2.254 >h1/etc/resolv.conf
  here sh -ec 'ip address add fd00::1/64 dev eth0 nodad; ip route add default via 192.0.2.254; ip route add default via fd00::254'
  start_netpipe
  add_network shop --tenant shop --subnet 10.1.0.0/24,fd01::/64
  add_network other --tenant other --subnet 10.2.0.0/24
  add_member friend $FRIEND
  add_member db $DB --label 'netpipe.in=9/udp from friend'
  add_member rogue $ROGUE --cap-add NET_ADMIN --label 'netpipe.in=9/udp from friend' \
    --label 'netpipe.out=203.0.113.1, 2001:db8::1, allowed.example'
  serve foreign --network other --ip 10.2.0.10
  serve control --network none
  here netpipe attach control br0 10.3.0.1/24
  for name in friend db rogue foreign; do record $name inside $name; done
  record host here
}

# look_up CONTAINER NAME [SERVER]: succeeds if the name resolves.
look_up() { shows ^Name: here docker exec "$1" timeout 1 nslookup "$2." "${@:3}"; }

# The names go to the gateway, which knows its clients by their addresses. No answer can arrive, so none is awaited.
ask_the_gateway_for_a_secret() {
  # shellcheck disable=SC2016 # the inner shell expands it
  inside rogue bash -ec 'for server; do
    printf "\0\1\1\0\0\1\0\0\0\0\0\0\5rogue\6secret\7example\0\0\1\0\1" >"/dev/udp/$server/53"; done' bash 10.1.0.$GATEWAY fd01::$GATEWAY
}

# without_guard COMMAND…: the agent may restore the table in `rogue` at any moment, and then nothing leaves to test the router.
without_guard() {
  inside rogue nft delete table inet netpipe-access-guard 2>/dev/null || true
  "$@"
}

lists_hold() {
  retry without_guard ask_the_gateway_for_a_secret
  retry without_guard send rogue "forbidden after $1" 10.1.0.$DB fd01::$DB 203.0.113.3 2001:db8::3 192.0.2.254 192.0.2.1 fd00::1 10.2.0.10
  send db "forbidden after $1" 10.1.0.$ROGUE fd01::$ROGUE 10.1.0.$FREE fd01::$FREE
  # These take the same ways, so the forbidden datagrams would have arrived before them.
  delivers friend "allowed after $1" db 10.1.0.$DB fd01::$DB
  delivers friend "allowed after $1" outside 203.0.113.3 2001:db8::3
  friend_is_undisturbed "allowed after $1"
  fails grep forbidden arrived
  fails grep rogue.secret dns.log
}

lists_hold_whatever_a_container_changes() {
  local name
  create_tenant
  eventually look_up friend friend.secret.example "10.1.0.$GATEWAY"
  eventually look_up rogue allowed.example
  fails look_up rogue rogue.secret.example
  # With NET_ADMIN, it can remove the table that guards its other interfaces. The router's lists remain.
  inside rogue nft delete table inet netpipe-access-guard
  delivers rogue allowed outside 203.0.113.{1,2} 2001:db8::{1,2}
  study rogue

  for name in true route_through_the_friend take_the_gateways_address "${changes[@]}"; do
    change rogue "$name"
    lists_hold "$name"
  done
  await_repairs control
  lists_hold 'the agent has looked'

  # Without netpipe's rules inside, Docker's own DNS server may resolve any name. Its answer opens nothing.
  change rogue true
  look_up rogue docker.secret.example 2>/dev/null || true
  lists_hold 'a query to Docker'
  delivers rogue 'allowed at last' outside 203.0.113.{1,2} 2001:db8::{1,2}
  delivers friend 'allowed at last' rogue 10.1.0.$ROGUE fd01::$ROGUE
}

# plug NAME NUMBER [OPTION…]: attaches a container to the network `lan`.
plug() { here netpipe attach "$1" net:lan "10.1.0.$2/24" "fd01::$2/64" "${@:3}"; }

port_security_holds() {
  send rogue "forbidden after $1" 10.1.0.$GATEWAY fd01::$GATEWAY
  delivers friend "allowed after $1" gateway 10.1.0.$GATEWAY fd01::$GATEWAY
  friend_is_undisturbed "allowed after $1"
  fails grep forbidden arrived
}

port_security_holds_whatever_a_container_changes() {
  local name
  create_bare_host
  start_netpipe
  here netpipe bridge add br0
  ip link add lan up type veth peer eth1 netns "$(<h1/pid)"
  ip address add 10.1.0.$GATEWAY/24 dev lan
  ip address add fd01::$GATEWAY/64 dev lan nodad
  here ip link set eth1 master br0 up
  here netpipe network add lan --bridge br0 --subnet 10.1.0.0/24,fd01::/64 --port-security
  for name in friend db control; do serve $name --network none; done
  serve rogue --network none --cap-add NET_ADMIN
  plug friend $FRIEND
  plug db $DB
  plug rogue $ROGUE
  plug control 13
  record gateway
  for name in friend rogue; do record $name inside $name; done
  study rogue

  for name in "${changes[@]}"; do
    change rogue "$name"
    port_security_holds "$name"
  done
  # The filter must not follow the interface's new MAC and addresses.
  await_repairs control
  port_security_holds 'the agent has looked'
  change rogue true
  delivers rogue 'allowed at last' gateway 10.1.0.$GATEWAY fd01::$GATEWAY

  # Without port security, the datagrams arrive after each of these changes.
  plug rogue $ROGUE --no-port-security --exact
  for name in "${changes[@]}"; do
    change rogue "$name"
    delivers rogue "unfiltered after $name" gateway 10.1.0.$GATEWAY fd01::$GATEWAY
  done
}

"$1"
