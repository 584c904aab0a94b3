#!/usr/bin/env bash
# A container with NET_ADMIN owns the inside of its network namespace: the agent repairs only the host's side of its link.
# NETPIPE_TEST_PODMAN5 is a directory with Podman 5, and NETPIPE_TEST_ROUTERS a root file system with OpenVPN and FRR.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"
admin=(--cap-add NET_ADMIN)
reroute='ip route del default; ip route add default via 10.0.0.253'
rerouted='.* up [0-9.]+ via 10.0.0.253'

create_lan() {
  create_bare_host
  start_netpipe
  create_bridge
}

# The LAN's gateway is the scene's own namespace.
create_bridge() {
  here netpipe bridge add br0
  ip link add lan up type veth peer eth1 netns "$(<h1/pid)"
  ip address add 10.0.0.254/24 dev lan
  here ip link set eth1 master br0 up
}

# Each function by_ENTRY NAME ADDRESS [OPTION…] starts a container in the bridge br0, with the gateway 10.0.0.254.
by_attach() {
  serve "$1" --network none "${@:3}"
  here netpipe attach "$1" br0 "$2/24" --gateway 10.0.0.254
}

by_apply() {
  serve "$1" --network none "${@:3}"
  echo "{version: 1, name: $1, attachments: {$1: [{link: br0, ifname: eth1, address: $2/24, gateway: 10.0.0.254}]}}" >"$1.yaml"
  here netpipe apply -f "$WORK/$1.yaml"
}

by_device() { serve "$1" --network none --device netpipe/net=lan --label "netpipe.address=$2/24" "${@:3}"; }
by_label() { serve "$1" --network none --device netpipe/net=label --label "netpipe.attach=br0 $2/24@10.0.0.254" "${@:3}"; }
by_driver() { serve "$1" --network driven --ip "$2" "${@:3}"; }

by_hook() {
  local project=$1 services=web service_settings="network_mode: none, container_name: $1, cap_add: [${4-}]"
  up "attach web br0 $2/24 --gateway 10.0.0.254"
  gets "$1" "br0 $2/24"
}

by_pipework() {
  serve "$1" --network none "${@:3}"
  here netpipe pipework br0 "$1" "$2/24@10.0.0.254"
}

# As under containerd, netpipe learns only the path of a namespace, and an ID that no engine knows.
by_cni() {
  serve "$1" --network none "${@:3}"
  here ip netns attach "$1" "$(here find_pid "$1")"
  echo '{"cniVersion": "1.0.0", "name": "pods", "type": "netpipe", "bridge": "br0",' \
    "\"address\": \"$2/24\", \"gateway\": \"10.0.0.254\"}" >"$1.json"
  here sh -c "CNI_COMMAND=ADD CNI_CONTAINERID=pod-$1 CNI_NETNS=/run/netns/$1 CNI_IFNAME=eth0 netpipe <$WORK/$1.json" >/dev/null
}

by_netavark() { here podman run -d --name "$1" --network plugged --ip "$2" "${@:3}" localhost/busybox sleep 1000 >/dev/null; }

by_annotation() {
  here podman run -d --name "$1" --network none --annotation "netpipe.attach=br0 $2/24@10.0.0.254" "${@:3}" \
    localhost/busybox sleep 1000 >/dev/null
}

# start_pair ENTRY [OPTION…]: adds a container with these options to $owners, and one without them to $controls.
start_pair() {
  local number=$((10 + 2 * ${#owners[@]}))
  "by_$1" "$1-owner$number" "10.0.0.$number" "${@:2}"
  "by_$1" "$1-control$number" "10.0.0.$((number + 1))"
  owners+=("$1-owner$number")
  controls+=("$1-control$number")
}
owners=()
controls=()

# Prints a line for each owner, as `web: eth1 02:00:00:00:00:01 mtu 1500 up 10.0.0.10 via 10.0.0.254`.
describe_owners() {
  local name
  for name in "${owners[@]}"; do
    inside "$name" sh -ec 'ip -j address show type veth; ip -4 -j route show default' | jq -rs --arg name "$name" '
      [$name + ":",
        (.[0][] | select(.ifname) | .ifname, .address, "mtu \(.mtu)", if any(.flags[]; . == "UP") then "up" else "down" end,
          (.addr_info[] | select(.family == "inet").local)),
        "via " + .[1][].gateway] | join(" ")'
  done
}

# change_owners COMMANDS: each owner runs the commands itself, with its interface in $link.
change_owners() {
  local name number=10
  for name in "${owners[@]}"; do
    here "$engine" exec "$name" sh -ec "link=$(find_interface "$name") number=$((number++)); $1"
  done
}
engine=docker

# stays COMMANDS PATTERN: claims that the owners' change shows as the pattern, outlasts the agent's work, and is no problem.
stays() {
  local changed name
  echo "the owners run: $1" >&2
  change_owners "$1"
  changed=$(describe_owners)
  await_repairs "${controls[@]}"
  for name in "${owners[@]}"; do shows "^$name: $2\$" describe_owners; done
  diff <(echo "$changed") <(describe_owners)
  status_is_quiet
}

status_is_quiet() { eventually omits '^(problem|warning)' here netpipe status; }

host_ends_are_put_back() {
  local name changed
  changed=$(describe_owners)
  for name in "${owners[@]}"; do here ip link set "$(find_host_end "$name")" nomaster; done
  for name in "${owners[@]}"; do eventually is_in_the_bridge "$name"; done
  diff <(echo "$changed") <(describe_owners)
}

is_in_the_bridge() { shows 'master br0' here ip link show "$(find_host_end "$1")"; }

owners_are_as() { diff <(sed -E "s/$may_differ//" <<<"$1") <(describe_owners | sed -E "s/$may_differ//"); }
# A new interface may have a new MAC.
may_differ='(..:){5}..'

# shellcheck disable=SC2016 # the containers expand it
owners_keep_their_inside() {
  local name first changed
  first=$(describe_owners)

  stays "$reroute" "$rerouted"
  stays 'ip link set $link mtu 1300 address 02:00:00:00:00:$number' '\w+ 02:00:00:00:00:.. mtu 1300 up [0-9.]+ via 10.0.0.253'
  host_ends_are_put_back
  stays 'ip link set $link down' '.* mtu 1300 down [0-9.]+'
  stays 'ip link set $link name wan; ip link set wan up' 'wan .* mtu 1300 up [0-9.]+'
  host_ends_are_put_back

  changed=$(describe_owners)
  here netpipe check --repair
  diff <(echo "$changed") <(describe_owners)
  here netpipe check --repair --inside
  owners_are_as "$first"
  for name in "${owners[@]}"; do here ip link del "$(find_host_end "$name")"; done
  eventually owners_are_as "$first"
  is_well
}

containers_of_commands_own_their_inside() {
  local entry
  create_lan
  for entry in attach apply pipework; do start_pair $entry "${admin[@]}"; done
  start_pair attach --privileged
  owners_keep_their_inside
}

containers_of_docker_own_their_inside() {
  local entry
  create_lan
  here netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254 --default-route
  here docker network create -d netpipe -o network=lan --ipam-driver netpipe --ipam-opt network=lan \
    --subnet 10.0.0.0/24 --gateway 10.0.0.254 driven
  for entry in device label driver hook; do start_pair $entry "${admin[@]}"; done
  owners_keep_their_inside
}

# No repair restores the MAC or the MTU, because a chained plugin may have set them.
containers_of_cni_own_their_inside() {
  local may_differ="$may_differ mtu [0-9]+"
  create_lan
  start_pair cni "${admin[@]}"
  owners_keep_their_inside
}

containers_of_podman_own_their_inside() {
  local entry engine=podman
  # shellcheck disable=SC2317 # `inside` calls it
  find_pid() { curl -fsS --unix-socket /run/podman/podman.sock "http://engine/containers/$1/json" | jq -e .State.Pid; }
  host_without_docker h1 192.0.2.1/24
  install_podman
  start_netpipe
  create_bridge
  here podman network create -d netpipe -o bridge=br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254 plugged
  # BusyBox sets a MAC through a packet socket, and Podman grants no NET_RAW by default.
  for entry in netavark annotation; do start_pair $entry "${admin[@]}" --cap-add NET_RAW; done
  owners_keep_their_inside
}

# A hook repeats its request at each `up`, and a network's change reaches all of its containers.
an_owner_neither_loses_its_changes_to_a_request_nor_blocks_one() {
  local before link
  create_lan
  here netpipe network add lan --bridge br0 --subnet 10.0.0.0/24
  serve vpn --network none --cap-add NET_ADMIN
  for link in net:lan macvlan:eth0; do
    here netpipe attach vpn $link 10.0.0.10/24@10.0.0.254 -i eth1
    here docker exec vpn sh -ec 'ip link set eth1 down; ip link set eth1 name wan; ip link set wan address 02:00:00:00:00:77 up
      ip link add tun0 type bridge; ip link set tun0 up; ip route add 0.0.0.0/1 dev tun0'
    before=$(describe_vpn)

    shows ^unchanged here netpipe attach vpn $link 10.0.0.10/24@10.0.0.254 -i eth1
    shows ^unchanged here netpipe attach vpn $link 10.0.0.10/24@10.0.0.254 -i eth1 --exact
    if [[ $link == net:lan ]]; then
      here netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --port-security --exact
      shows '^table netdev' here nft list tables
    fi
    status_is_quiet
    diff <(echo "$before") <(describe_vpn)

    here netpipe detach vpn
    omits wan inside vpn ip link
    inside vpn ip link del tun0
  done
}

describe_vpn() { inside vpn sh -c 'ip -o link show wan | cut -d" " -f1,2; ip -4 -o address; ip -4 route'; }

# An empty bridge stands for the tunnel. Its metric is above netpipe's.
tunnel='ip link add tun0 type bridge; ip link set tun0 up; ip route del default; ip route add default dev tun0 metric 50'

uses_only_the_tunnel() { [[ $(inside "$1" ip route show default | xargs) == 'default dev tun0 scope link metric 50' ]]; }

no_change_leads_an_owner_past_its_tunnel() {
  create_lan
  here netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254 --default-route
  serve vpn --network none --cap-add NET_ADMIN
  serve control --network none
  here netpipe attach vpn net:lan 10.0.0.10/24 -i eth1
  here netpipe attach control net:lan 10.0.0.11/24
  here docker exec vpn sh -ec "$tunnel"

  here netpipe network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.253 --default-route --exact
  shows 'via 10.0.0.253' inside control ip route
  uses_only_the_tunnel vpn

  here ip link del "$(find_host_end vpn)"
  eventually shows 10.0.0.10 inside vpn ip address
  uses_only_the_tunnel vpn

  here docker exec vpn sh -ec 'ip link set eth1 down; ip link set eth1 name wan up'
  here netpipe attach vpn net:lan 10.0.0.10/24 -i eth1 --mtu 1400 --exact
  shows 'mtu 1400' inside vpn ip link show eth1
  uses_only_the_tunnel vpn
}

only_a_repair_of_the_inside_leads_past_a_tunnel() {
  local name
  create_lan
  by_apply applied 10.0.0.10 "${admin[@]}"
  by_label labelled 10.0.0.11 "${admin[@]}"
  stop_daemon h1 agent
  for name in applied labelled; do
    here docker exec $name sh -ec "$tunnel"
    here ip link set "$(find_host_end $name)" nomaster
  done

  here netpipe apply -f "$WORK/applied.yaml"
  here netpipe check labelled --repair
  here netpipe check --repair
  for name in applied labelled; do
    is_in_the_bridge $name
    uses_only_the_tunnel $name
  done

  fails here netpipe check --inside
  here netpipe check labelled --repair --inside
  shows '^default via 10.0.0.254' inside labelled ip route
  uses_only_the_tunnel applied
}

a_vpn_sidecar_that_ends_opens_no_way_around_it() {
  create_lan
  by_attach shared 10.0.0.10
  by_attach control 10.0.0.11
  here docker run -d --name vpn --network container:shared "${admin[@]}" nginx
  here docker exec vpn sh -ec "$tunnel"
  await_repairs control

  here docker rm -f vpn
  inside shared ip link del tun0
  await_repairs control
  here netpipe check --repair
  omits default inside shared ip route

  here docker restart shared
  eventually shows '^default via 10.0.0.254' inside shared ip route
  await_repairs shared
}

the_capability_counts_as_the_engine_has_granted_it() {
  local name setpriv=(/host/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2 --library-path /host/lib/x86_64-linux-gnu /host/bin/setpriv)
  local link=(--network none --device netpipe/net=label --label 'netpipe.attach=br0 10.0.0.10/24@10.0.0.254')
  create_lan
  here docker run -d --name dropped "${link[@]}" --cap-add NET_ADMIN -v /usr:/host:ro nginx \
    sh -ec "$tunnel; exec ${setpriv[*]} --bounding-set -net_admin sleep 1000"
  by_attach shared 10.0.0.11
  here docker run -d --network container:shared --pid container:shared --cap-add NET_ADMIN nginx sh -ec "$tunnel; exec sleep 1000"
  by_attach sandboxed 10.0.0.12 --security-opt seccomp=unconfined
  here docker exec -d sandboxed unshare -Urpf sleep 1000
  eventually shows 'unshare' here docker top sandboxed

  for name in dropped shared; do eventually uses_only_the_tunnel $name; done
  await_repairs sandboxed
  for name in dropped shared; do uses_only_the_tunnel $name; done
}

a_restarted_owner_is_configured_again() {
  local entry first
  create_lan
  for entry in attach label; do start_pair $entry "${admin[@]}"; done
  first=$(describe_owners)
  for _ in 1 2; do
    stays "$reroute" "$rerouted"
    here docker restart "${owners[@]}"
    eventually owners_are_as "$first"
  done
}

# A new agent has not seen who configured the namespace.
a_new_agent_leaves_an_owner_alone() {
  create_lan
  start_pair attach "${admin[@]}"
  stop_daemon h1 agent
  change_owners "$reroute"
  start_agent h1
  stays true "$rerouted"
}

# The programs of $NETPIPE_TEST_ROUTERS, and its libraries, for an image that has neither.
routers=(-v "${NETPIPE_TEST_ROUTERS-}:/routers:ro")

# run_router CONTAINER PROGRAM [ARGUMENT…]: runs a program of that file system in the container.
run_router() {
  local loader libraries
  loader=$(find "$NETPIPE_TEST_ROUTERS/lib" -type f -name 'ld-linux*.so.*' -printf '/lib/%P' -quit)
  libraries=/routers${loader%/*}:/routers/usr${loader%/*}:/routers/usr${loader%/*}/frr
  here docker exec "$1" "/routers$loader" --library-path "$libraries" "/routers$2" "${@:3}"
}

# start_openvpn CONTAINER OPTION…: a static key needs no certificates.
start_openvpn() {
  start "$1.log" run_router "$1" /usr/sbin/openvpn --dev tun --secret /vpn.key --cipher AES-256-CBC --verb 3 "${@:2}"
}

# The server is also the site that the client visits, at an address that the gateway has too.
openvpn_keeps_its_default_route() {
  local options=("${admin[@]}" "${routers[@]}" --device /dev/net/tun -v "$WORK/vpn.key:/vpn.key")
  { echo '-----BEGIN OpenVPN Static key V1-----' && openssl rand -hex 256 | fold -w 32 &&
    echo '-----END OpenVPN Static key V1-----'; } >vpn.key
  create_lan
  ip address add 203.0.113.1/32 dev lo
  nft 'add table ip beside; add counter ip beside tunnel
    add chain ip beside input { type filter hook input priority 0; }
    add rule ip beside input ip saddr 10.0.0.10 ip daddr 203.0.113.1 counter name tunnel'
  by_attach server 10.0.0.2 "${options[@]}"
  inside server ip address add 203.0.113.1/32 dev lo
  by_label client 10.0.0.10 "${options[@]}"
  by_label control 10.0.0.11
  inside client ping -c 1 -W 5 203.0.113.1
  shows 'packets 1 ' nft reset counter ip beside tunnel

  start_openvpn server --ifconfig 10.8.0.1 10.8.0.2
  start_openvpn client --ifconfig 10.8.0.2 10.8.0.1 --remote 10.0.0.2 --redirect-gateway local
  retry grep -q 'Initialization Sequence Completed' client.log
  await_repairs control
  shows '^default via 10.8.0.1 dev tun0' inside client ip route
  omits '^default via 10.0.0.254' inside client ip route
  says client 203.0.113.1 server
  shows 'packets 0 ' nft list counter ip beside tunnel
  status_is_quiet
}

vtysh() { run_router router /usr/bin/vtysh --vty_socket /tmp -d zebra "$@"; }

an_interface_that_frr_shuts_down_stays_down() {
  local link
  create_lan
  # FRR's daemons insist on SYS_ADMIN and on their groups, and vtysh on PAM.
  by_attach router 10.0.0.10 "${admin[@]}" --cap-add SYS_ADMIN "${routers[@]}"
  by_attach control 10.0.0.11
  link=$(find_interface router)
  # shellcheck disable=SC2016 # the container expands it
  here docker exec router sh -ec 'mkdir -p /var/run/frr /var/tmp /etc/frr /etc/pam.d
    printf "root:x:0:\nfrrvty:x:1:root\n" >/etc/group
    touch /etc/frr/vtysh.conf
    for kind in auth account; do echo $kind sufficient /routers/lib/*/security/pam_permit.so; done >/etc/pam.d/frr'
  start zebra.log run_router router /usr/lib/frr/zebra -u root -g root -f /dev/null --vty_socket /tmp -P 0 --log stdout
  eventually shows 10.0.0.10/24 vtysh -c "show interface $link"

  vtysh -c configure -c "interface $link" -c shutdown
  await_repairs control
  omits '[<,]UP[,>]' inside router ip link show "$link"
  status_is_quiet

  vtysh -c configure -c "interface $link" -c 'no shutdown'
  eventually says control 10.0.0.10 router
}

"$1"
