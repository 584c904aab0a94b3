#!/usr/bin/env bash
# Everyday uses in a home or lab LAN, in which netpipe must leave the container, the host and the LAN their own settings.
# shellcheck source=tests/lan/lib.bash
. "$(dirname "$0")/lib.bash"

RETRY_SECONDS=${PATIENCE:-60}

here() { on h1 "$@"; }

# create_host [docker|podman]: a host in the router's LAN. With an engine, it also has netpipe's agent.
create_host() {
  start_router
  host_without_docker h1 192.0.2.10/24
  join_lan h1
  engine=${1-}
  [[ $engine != podman ]] || add_podman h1
  [[ ! $engine ]] || set_up_netpipe h1
  [[ $engine != docker ]] || add_docker h1
}

# run NAME OPTION…
run() { here "$engine" run -d --name "$1" "${@:2}" idle >/dev/null; }

find_pid() { here "$engine" inspect -f '{{.State.Pid}}' "$1"; }
print_ipv4() { here list_addresses "$(find_pid "$1")" -4; }
print_ipv6() { here list_addresses "$(find_pid "$1")" -6; }

# resolves CONTAINER NAME ADDRESS
resolves() { shows "^$3\$" here resolve "$(find_pid "$1")" "$2"; }

# bridge_the_host [MAC]: moves the host's address to br0, as its administrator would.
bridge_the_host() {
  here sh -ec "ip -4 address flush dev eth0; ip link add br0 ${1:+address $1} up type bridge; ip link set eth0 master br0"
  set_bridge_address 192.0.2.10
}

set_bridge_address() {
  here sh -ec "ip -4 address flush dev br0; ip address add $1/24 dev br0; ip route add default via $ROUTER"
}

# keeps_lease CONTAINER: claims that the container has the same address after a stop, and after `restart`.
keeps_lease() {
  local address
  address=$(await_ipv4 "$1")
  admit_guest
  here "$engine" stop "$1"
  await_silence "$address"
  fails is_released "$address"

  here "$engine" start "$1"
  shows "^$address\$" await_ipv4 "$1"
  here "$engine" restart "$1"
  shows "^$address\$" await_ipv4 "$1"
}

await_ipv4() { retry shows . print_ipv4 "$1" >/dev/null && print_ipv4 "$1"; }
is_released() { grep -F "DHCPRELEASE(switch) $1 " router.log; }

run_with_device() { run "$1" --network none --device netpipe/net=label --label netpipe.attach="$2"; }
run_with_annotation() { run "$1" --network none --annotation netpipe.attach="$2"; }
create_podman_network() { here podman network create -d netpipe -o parent=eth0 --ipam-driver dhcp lan; }

a_docker_container_keeps_its_lease_at_a_restart() {
  create_host docker
  run control --network none
  here netpipe attach control macvlan:eth0 dhcp
  keeps_lease control

  run_with_device web 'macvlan:eth0 dhcp'
  keeps_lease web
}

a_podman_container_keeps_its_lease_at_a_restart() {
  create_host podman
  create_podman_network
  run web --network lan
  keeps_lease web

  run_with_annotation db 'macvlan:eth0 dhcp'
  keeps_lease db
}

a_renewal_leaves_a_vpn_its_default_route() {
  create_host docker
  run vpn --network none --cap-add NET_ADMIN
  here netpipe attach vpn macvlan:eth0 dhcp
  here docker exec vpn sh -ec 'ip link add tun0 type bridge; ip link set tun0 up; ip route del default; ip route add default dev tun0'
  here netpipe dhcp renew vpn
  shows 'default dev tun0' here docker exec vpn ip route
  omits 'default via' here docker exec vpn ip route
}

a_failed_pipework_leaves_a_new_container_its_links() {
  create_host docker
  run other --network none
  here netpipe pipework br1 other 10.0.0.20/24
  run web --network none
  here netpipe pipework br1 web 10.0.0.10/24
  here docker rm -f web
  run web --network none
  retry shows '^10.0.0.10$' print_ipv4 web

  fails here netpipe pipework br1 web 10.0.0.20/24
  shows '^10.0.0.10$' print_ipv4 web
  here netpipe check
}

# netpipe deletes several veth pairs in one step, after which no release could leave the container.
detaching_several_interfaces_releases_each_lease() {
  local name
  create_host
  bridge_the_host 02:00:00:00:00:10
  here netpipe netns add web
  for name in eth1 eth2 eth3; do here netpipe attach netns:web br0 dhcp -i "$name" --same-subnet; done
  here netpipe detach netns:web eth3
  retry is_released 192.0.2.102

  here netpipe detach netns:web --all
  retry is_released 192.0.2.100
  retry is_released 192.0.2.101
}

podman_tells_dhcp_the_host_name() {
  create_host podman
  create_podman_network
  # Without `--hostname`, Podman's host name is the container's ID, which means nothing to people.
  run web --network lan
  retry shows ' web$' find_lease "$(print_ipv4 web)"

  # A Quadlet with `HostName=broker` has these names.
  run systemd-mqtt --hostname broker --network lan
  retry shows ' broker$' find_lease "$(print_ipv4 systemd-mqtt)"
}

names_resolve_after_the_host_gets_another_address() {
  create_host docker
  bridge_the_host 02:00:00:00:00:10
  run_with_device web "br0 192.0.2.20/24@$ROUTER"
  run_with_device db "br0 192.0.2.21/24@$ROUTER"
  retry resolves web outside.test "$INTERNET"
  retry resolves web db 192.0.2.21

  set_bridge_address 192.0.2.11
  retry here docker exec web ping -c 1 -W 1 "$INTERNET" >/dev/null
  retry resolves web outside.test "$INTERNET"
  retry resolves web nas 192.0.2.9
  retry resolves web db 192.0.2.21
}

# The network is called `lan`, as in the manual, and so is the router's domain.
podmans_names_resolve_after_the_host_gets_another_address() {
  create_host podman
  bridge_the_host 02:00:00:00:00:10
  here podman network create -d netpipe -o bridge=br0 --subnet 192.0.2.0/24 --gateway "$ROUTER" lan
  run web --network lan --ip 192.0.2.20
  retry resolves web outside.test "$INTERNET"

  set_bridge_address 192.0.2.11
  retry resolves web outside.test "$INTERNET"
}

a_removed_container_does_not_hide_a_machine_of_the_lan() {
  create_host docker
  bridge_the_host 02:00:00:00:00:10
  here netpipe network add lan --bridge br0 --subnet 192.0.2.0/24 --gateway "$ROUTER" --default-route
  run nas --network none --device netpipe/net=lan --label netpipe.address=192.0.2.20/24
  run web --network none --device netpipe/net=lan --label netpipe.address=192.0.2.21/24
  retry resolves web nas 192.0.2.20
  retry resolves web nas.lan 192.0.2.20

  here docker rm -f nas
  retry resolves web outside.test "$INTERNET"
  retry resolves web nas.lan 192.0.2.9
  retry resolves web nas 192.0.2.9
}

# A lab's script replaces its container and calls pipework. Its user edits the address and runs it again.
pipework_gives_a_new_container_only_the_address_it_names() {
  create_host docker
  run router --network none
  here netpipe pipework br1 router 10.0.0.1/24
  shows '^10.0.0.1$' print_ipv4 router

  here docker rm -f router
  run router --network none
  # The script may pause for any time. The agent handles events in order, so it has seen the new container after this.
  run witness --network none
  here netpipe attach witness br1 10.0.0.9/24
  here docker restart witness
  retry shows '^10.0.0.9$' print_ipv4 witness

  here netpipe pipework br1 router 10.0.0.2/24
  shows '^10.0.0.2$' print_ipv4 router
  omits '10\.0\.0\.1\b' here netpipe list
}

pipework_leaves_a_container_the_ipv6_of_the_lan() {
  create_host docker
  run control
  here ip link add link eth0 name eth1 netns "$(find_pid control)" type macvlan mode bridge
  here nsenter --net --target "$(find_pid control)" ip link set eth1 up
  run web
  here netpipe pipework eth0 web "192.0.2.20/24@$ROUTER"
  retry shows '^2001:db8:1:' print_ipv6 control

  retry shows '^2001:db8:1:' print_ipv6 web
  retry here docker exec web ping -c 1 -W 1 "$INTERNET6" >/dev/null
  # What the router has added is no fault, so no repair removes it.
  here netpipe check
}

# A bridge without a fixed MAC has the lowest MAC of its ports (br_stp_recalculate_bridge_id in net/bridge/br_stp_if.c).
attach_leaves_the_hosts_bridge_its_mac() {
  local mac=fc:aa:14:00:00:10 name
  create_host
  here ip link set eth0 address "$mac"
  bridge_the_host
  shows "$mac" here ip -br link show br0

  for name in 1 2 3; do
    here netpipe netns add "web$name"
    here netpipe attach "netns:web$name" br0 "192.0.2.2$name/24"
    shows "$mac" here ip -br link show br0
  done
  retry busybox ping -c 1 -W 1 192.0.2.10 >/dev/null

  for name in 1 2 3; do here netpipe detach "netns:web$name"; done
  shows "$mac" here ip -br link show br0
  retry busybox ping -c 1 -W 1 192.0.2.10 >/dev/null
}

# systemd-networkd handles router advertisements itself, and recent versions install their routes with next-hop objects.
take_address_works_with_the_ipv6_routes_of_networkd() {
  create_host
  ip address add fe80::1/64 dev switch nodad
  here sh -ec 'busybox sysctl -qw net.ipv6.conf.eth0.accept_ra=0 net.ipv6.conf.default.accept_ra=0
    ip -6 address flush dev eth0 scope global
    ip -6 route flush default
    ip -6 route flush 2001:db8:1::/64
    ip address add 2001:db8:1::10/64 dev eth0 nodad
    ip -6 nexthop add id 7 via fe80::1 dev eth0 proto ra
    ip -6 route add default nhid 7 proto ra expires 600'
  reaches_the_internet
  here netpipe bridge add br0

  here netpipe bridge port add br0 eth0 --take-address
  shows 192.0.2.10/24 here ip -br address show br0
  reaches_the_internet

  here netpipe bridge port del br0 eth0
  shows 192.0.2.10/24 here ip -br address show eth0
  reaches_the_internet
}

reaches_the_internet() {
  retry here busybox ping -c 1 -W 1 "$INTERNET" >/dev/null
  retry here busybox ping -c 1 -W 1 "$INTERNET6" >/dev/null
}

# Compose gives `mac_address` to Docker's own interface, which this container does not have.
status_warns_that_a_device_ignores_mac_address() {
  create_host docker
  start_service_with_mac 'macvlan:eth0 192.0.2.20/24'
  retry shows --mac print_status
  shows web print_status

  start_service_with_mac 'macvlan:eth0 192.0.2.20/24 --mac 02:00:00:00:00:20'
  shows 02:00:00:00:00:20 here docker exec web ip link
  retry omits --mac print_status
}

print_status() { here netpipe status 2>&1 || true; }

start_service_with_mac() {
  cat >compose.yaml <<YAML
services:
  web:
    image: idle
    container_name: web
    network_mode: none
    mac_address: "02:00:00:00:00:20"
    devices: [netpipe/net=label]
    labels: {netpipe.attach: "$1"}
YAML
  here docker compose -p home -f "$WORK/compose.yaml" up -d
}

# With `--network none`, Podman writes no resolv.conf, and refuses `--dns`.
the_podman_recipe_for_devices_resolves_names() {
  local options=(-v /etc/resolv.conf:/etc/resolv.conf:ro)
  create_host podman
  run web --network none "${options[@]}" --annotation netpipe.attach='macvlan:eth0 dhcp'
  retry resolves web outside.test "$INTERNET"
  retry resolves web nas 192.0.2.9

  grep -qF -- "${options[*]}" "$ROOT/docs/devices.md"
}

"$1"
