#!/usr/bin/env bash
# scene.bash PREPARE SCENE: runs one scene for run.sh, after the function PREPARE. A scene sets something up, types a
# command with `try`, runs what that has printed with `follow`, and checks that the user has what they wanted.
# shellcheck disable=SC2317,SC2329 # the scenes call the functions
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/../pages/lib.bash"
RETRY_SECONDS=${RETRY_SECONDS:-60}

# try COMMAND…: what the user types. It may fail.
try() {
  typed=("$@")
  advice=$("$@" 2>&1) || true
  printf '$ %s\n%s\n' "$*" "$advice"
}

# pick START [PLACEHOLDER=VALUE…] [-- WORDS]: prints the first command that begins with START in the output of `try`.
# It ends at its closing backtick or parenthesis, or else with its clause. WORDS are for a hint that names only its start.
pick() {
  local command
  command=$(grep -v '^Usage:' <<<"$advice" |
    grep -m 1 -oP "(?<=\`)\Q$1\E[^\`]*|(?<=\()\Q$1\E[^)]*|(?<!\`)\Q$1\E.*?(?=, |; (?!netpipe)|\"[},]|$)") || { echo "no command begins with: $1" >&2; return 1; }
  command=${command%%$'\n'*}
  while shift && (($#)) && [[ $1 != -- ]]; do
    [[ $command == *"${1%%=*}"* ]] || { echo "no ${1%%=*} in: $command" >&2; return 1; }
    command=${command//"${1%%=*}"/"${1#*=}"}
  done
  echo "$command${2:+ ${*:2}}"
}

# follow START [PLACEHOLDER=VALUE…] [-- WORDS]: pastes that command into a shell, and claims that it succeeds.
# `status=1 follow …` expects that status, and `at=on_h2 follow …` pastes it on that host.
follow() {
  local command ended=0
  command=$(pick "$@") || return
  result=$(${at-} bash -e -o pipefail -c "$command" 2>&1) || ended=$?
  printf '$ %s\n%s\n' "$command" "$result"
  ((ended == ${status:-0}))
}

# follow_in_background START [PLACEHOLDER=VALUE…] [-- WORDS]: for a command that does not end. It writes to followed.log.
follow_in_background() {
  local command
  command=$(pick "$@") || return
  start followed.log bash -c "$command"
}

# again [WORD…]: claims that the command of `try` succeeds now.
again() { result=$("${typed[@]}" "$@"); }

# prints PATTERN: claims that the command of `follow` or `again` has printed a matching line.
prints() { shows "$1" echo "$result"; }

# has NAME PATTERN, lacks NAME PATTERN: claims about the links, addresses, routes and qdiscs of a namespace, a container
# or the `host`.
has() { shows "$2" describe "$1"; }
lacks() { omits "$2" describe "$1"; }

describe() {
  local enter=()
  if [[ -e /run/netns/$1 ]]; then
    enter=(nsenter "--net=/run/netns/$1")
  elif [[ $1 != host ]]; then
    enter=(nsenter --net --target "$(find_pid "$1")")
  fi
  "${enter[@]}" sh -ec 'ip -o -d address; ip -o -d link; ip route; tc qdisc'
}

prepare_host() {
  mount -t tmpfs run /run
  busybox hostname h1
  busybox sysctl -q -p "$ROOT/scripts/netns.conf"
  export NETPIPE_STATE_DIR=$WORK/state NETPIPE_SETUP_ROOT=$WORK
  printf '%s\n' 'link set lo up' 'netns add web' 'netns add db' | ip -batch -
}

reset_docker_host() {
  remove_containers >/dev/null
  netpipe gc >/dev/null
  docker run -d --name web --network none nginx >/dev/null
}

# attach_web [OPTION…], attach_db [OPTION…]
attach_web() { netpipe attach netns:web br0 10.0.0.5/24 "$@"; }
attach_db() { netpipe attach netns:db br0 10.0.0.6/24 "$@"; }

# add_shop [OPTION…]: a tenant's routed network.
add_shop() { netpipe network add shop --tenant shop --subnet 10.1.0.0/24 "$@"; }

# add_lan [OPTION…]: a network that only has addresses and a bridge.
add_lan() { netpipe network add lan --bridge br1 --subnet 10.2.0.0/24 "$@"; }

# add_nic [NAME]: an interface without addresses.
add_nic() {
  ip link add "${1:-eth1}" up type veth peer "${1:-eth1}-wire"
  ip link set "${1:-eth1}-wire" up
}

# add_uplink: eth0 has 192.0.2.1, and leads to the namespace `router`, which has 192.0.2.254 and 203.0.113.1.
add_uplink() {
  printf '%s\n' 'netns add router' 'link add eth0 up type veth peer lan0 netns router' \
    'address add 192.0.2.1/24 dev eth0' 'route add default via 192.0.2.254' | ip -batch -
  printf '%s\n' 'link set lan0 up' 'link set lo up' 'address add 192.0.2.254/24 dev lan0' \
    'address add 203.0.113.1/32 dev lo' | ip -n router -batch -
}

# add_tunnel [OPTION…]: vx1 leads from br0 to the router.
add_tunnel() { netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.254 --bridge br0 "$@"; }

start_dhcp_server() {
  start dnsmasq.log ip netns exec router dnsmasq --no-daemon --conf-file=/dev/null --port 0 --leasefile-ro --no-ping \
    --dhcp-range 192.0.2.100,192.0.2.199
  retry grep DHCP dnsmasq.log
}

start_agent() {
  start agent.log netpipe agent
  retry netpipe agent status
}

# start_ovs: Open vSwitch has VLANs under any kernel.
start_ovs() {
  export OVS_RUNDIR=$WORK OVS_LOGDIR=$WORK
  ovsdb-tool create conf.db /usr/share/openvswitch/vswitch.ovsschema
  ovsdb-server "$WORK/conf.db" --remote "punix:$WORK/db.sock" --pidfile --detach -vconsole:off
  ovs-vsctl --no-wait init
  ovs-vswitchd --detach --disable-system -vconsole:off
  netpipe bridge add ovs0 --ovs --datapath netdev
}

# listen NETNS PORT: an HTTP server that says `welcome`.
listen() {
  echo welcome >index.html
  start "$1.log" ip netns exec "$1" busybox httpd -f -p "$2"
  retry shows ":$2" ip netns exec "$1" ss -ltn
}

# topology LINE…: writes site.yaml.
topology() { printf '%s\n' 'version: 1' 'name: site' "$@" >site.yaml; }

lose_records() { rm -r "$NETPIPE_STATE_DIR/kv.redb" /run/netpipe/journal; }

# await_finding TEXT: waits until `status` says that.
await_finding() { retry shows "$1" sh -c 'netpipe status 2>&1 || true' >/dev/null; }

# up HOOK…: starts a project with the service app. Compose reads it from a pipe, so the sidecar cannot count the hooks,
# and keeps what a deleted one has made.
up() {
  docker compose -p "p$$" -f - up -d <<END
services:
  app: {image: nginx, network_mode: none}
  netpipe:
    extends: {file: /etc/netpipe/compose.yaml, service: netpipe}
    depends_on: [app]
    post_start: [$(printf '{command: "netpipe %s"}, ' "$@")]
END
}

# redeclare NAME [OPTION…]: netpipe has this network of a tenant, and Docker's is created with these further options.
redeclare() {
  netpipe network add "$1"
  retry docker network inspect "$1" >/dev/null
  netpipe agent pause
  retry docker network rm "$1"
  docker network create -d netpipe --ipam-driver netpipe -o "tenant=$1" "${@:2}" "$1"
  netpipe agent resume
}

# start_fabric: this host manages one, and the namespace `router` can join it as h2.
start_fabric() {
  add_uplink
  netpipe fabric init --transport vxlan
  start_agent
}

# start_pair: h2 has joined, and its agent runs.
start_pair() {
  start_fabric
  retry join_h2
  start h2.log on_h2 netpipe agent
  retry shows '^h2 +running' netpipe host list
}

list_fabric() { netpipe fabric status 2>&1 || true; }

# on_h2 COMMAND…: unlike `ip netns exec`, nsenter keeps the namespaces that the command creates, such as the hub.
on_h2() { NETPIPE_STATE_DIR=$WORK/h2 NETPIPE_SETUP_ROOT=$WORK/h2 NETPIPE_HOST=h2 nsenter --net=/run/netns/router "$@"; }
join_h2() { on_h2 netpipe fabric join "$(netpipe fabric token)"; }

# start_trio: this host, h2 and h3 are the managers of a fabric. `on h2 …` runs a command there.
start_trio() {
  host h2 192.0.2.2/24
  host h3 192.0.2.3/24
  ip address add 192.0.2.1/24 dev switch
  netpipe fabric init --transport vxlan --advertise 192.0.2.1
  start_agent
  for name in h2 h3; do
    retry on "$name" netpipe fabric join "$(netpipe fabric token)"
    agent "$name"
  done
  for name in h2 h3; do retry shows "^ *$name .* voter " netpipe fabric status; done
}

# wipe STATE_DIR: a host without an agent is installed anew. Its controller has outlived `fabric init` or `fabric join`.
wipe() {
  local pid
  pid=$(retry sh -c "grep -x '[0-9][0-9]*' $1/locks/controller-*")
  kill "$pid"
  retry test ! -e "/proc/$pid"
  ip netns del "netpipe.fabric-$(readlink "$1/id" | head -c 8)"
  rm -r "$1"
}

# as_machine DIGIT COMMAND…: runs a command on a machine whose firmware has a UUID of its own.
# shellcheck disable=SC2016 # the inner shell expands it
as_machine() {
  unshare --mount sh -ec 'mount -t tmpfs class /sys/class; mkdir -p /sys/class/dmi/id
    echo "4c4c4544-0042-4d10-8051-b4c04f4e313$0" >/sys/class/dmi/id/product_uuid; exec "$@"' "$@"
}

# member NUMBER [OPTION…]: runs the member mNUMBER of a store, with the ports NUMBER379 and NUMBER380.
member() {
  exec netpipe kv serve --name "m$1" --data-dir "m$1" --listen-client "${STORE%:*}:${1}379" \
    --listen-peer "http://127.0.0.1:${1}380" "${@:2}"
}

# start_store [OPTION…]: m2 answers at $STORE, which `netpipe kv` then uses.
STORE=http://127.0.0.1:2379
start_store() {
  export ETCDCTL_ENDPOINTS=$STORE ETCDCTL_COMMAND_TIMEOUT=60s
  start m2.log member 2 "$@"
  retry netpipe kv get greeting
}

# share_store: this host keeps its records in m2.
share_store() {
  start_store "$@"
  netpipe setup --kv "$STORE"
}

# start_lan_store: m2 answers h2 as well.
start_lan_store() {
  add_uplink
  STORE=http://192.0.2.1:2379
  start_store --insecure
}

# fill_store: writes until m2 has used up its quota.
fill_store() { retry sh -c 'head -c 300000 /dev/urandom | netpipe kv put jobs; netpipe kv alarm list | grep NOSPACE'; }

# stop: ends the command that `start` has started last.
stop() {
  kill "$!"
  wait "$!" || true
}

# killed_at POINT COMMAND…: kills netpipe at that fault point.
killed_at() { NETPIPE_FAULT=kill:$1 fails "${@:2}"; }

# cni COMMAND FIELDS: calls netpipe for the namespace web, as a runtime does with the network `lan`.
# With `type=bridge`, netpipe only manages the addresses for that plugin.
cni() {
  CNI_COMMAND=$1 CNI_CONTAINERID=web CNI_NETNS=/run/netns/web CNI_IFNAME=eth0 CNI_PATH=$WORK netpipe \
    <<<"{\"cniVersion\": \"1.0.0\", \"name\": \"lan\", \"type\": \"${type-netpipe}\", $2}"
}

# netavark_create FIELDS: asks netpipe for the network `lan`, as `podman network create` does.
netavark_create() {
  netpipe create <<<"{\"name\": \"lan\", \"id\": \"$(printf %064d 1)\", \"driver\": \"netpipe\", \"ipv6_enabled\": false,
    \"internal\": false, \"dns_enabled\": false, \"subnets\": [{\"subnet\": \"10.2.0.0/24\"}], $1}"
}

# in_router COMMAND…: runs a command in the router of the only tenant.
in_router() { ip netns exec "$(ip netns list | grep -o '^np[^ ]*\|^netpipe[^ ]*')" "$@"; }

"$1"
eval "$2"
