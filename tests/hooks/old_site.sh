#!/usr/bin/env bash
# The VLAN site as the guide of the last release builds it. The guide, the examples and the functions of
# tests/pages/site.sh are all that release's.
# shellcheck source=scripts/strict.bash
. "$(dirname "$0")/../../scripts/strict.bash"
current_program=$(command -v netpipe)
current_root=$(realpath "$(dirname "$0")/../..")
old_root=$(mktemp -d -p "$HOME")
git --git-dir "$NETPIPE_TEST_GIT" archive cace0272 docs examples scripts tests/pages | tar -xC "$old_root"

# README's output and picture are no stable interface.
sed -i '/^retry .*_readmes_/d' "$old_root/tests/pages/site.sh"

# The changelog's step for a `docker network create` with the name of a netpipe network: drop the command.
drop_network_create() { sed -i "/'h1# docker network create'/s/'2s.*/1,2d/" "$old_root/tests/pages/site.sh"; }

# list_links HOST: a link that was replaced has another index.
list_links() {
  on "$1" ip -j link | jq -c 'map([.ifindex, .ifname, .master])'
  on "$1" bridge vlan
  for tenant in acme emca; do inside "$1" "$tenant" 'ip -o -4 address'; done
}

# Does the work of install.sh and systemd. The running sidecar keeps the old program, as after a real upgrade.
upgrade_host() {
  local suffix
  for suffix in '' -member; do on "$1" mount --bind -o ro "$current_program$suffix" "/usr/local/bin/netpipe$suffix"; done
  retry on "$1" netpipe setup >/dev/null
  stop_daemon "$1" agent
  start_agent "$1"
}

all_are_well() {
  local name
  for name in h1 h2 h3; do retry on "$name" sh -ec 'netpipe check; netpipe status' >/dev/null; done
}

the_guide_works_with_todays_program() {
  drop_network_create
  exec "$old_root/tests/pages/site.sh"
}

an_upgrade_loses_no_packet() {
  local name
  PATH=${NETPIPE_TEST_OLD_PROGRAM%/*}:$PATH
  # shellcheck source=/dev/null
  . "$old_root/tests/pages/site.sh"
  shows '^netpipe 0\.6\.0' on h1 netpipe --version
  answered on h1 netpipe netns add printer
  answered on h1 netpipe attach netns:printer net:emca 10.0.0.99/24
  downloads_from h1 h2 h3
  for name in h1 h2 h3; do list_links "$name"; done >links
  start_pings

  say "One host is upgraded, and all run their hooks again"
  upgrade_host h2
  all_are_well
  for name in h1 h2; do answered on "$name" docker compose up -d --force-recreate --no-deps netpipe; done

  say "The other hosts are upgraded"
  for name in h1 h3; do upgrade_host "$name"; done
  all_are_well
  no_ping_was_lost
  for name in h1 h2 h3; do list_links "$name"; done | diff links -
  is_isolated h2
  is_guarded h2

  say "The host with the old sidecar updates a service, and boots"
  answered on h3 docker compose up -d --force-recreate acme
  downloads_from h3
  PROGRAM=$current_program power_cycle h3
  downloads_from h3
  is_isolated h3
  is_guarded h3
  all_are_well

  say "The old guide removes the site"
  answered on h1 netpipe detach netns:printer
  for name in h1 h2 h3; do answered on "$name" block docs/site.md 'docker compose down'; done
  for name in h1 h2 h3; do retry omits br0 on "$name" ip link >/dev/null; done
  retry omits '10\.0\.0\.' on h1 netpipe ip list >/dev/null
}

# changelog_step START: `block` for today's changelog.
changelog_step() { ROOT=$current_root block CHANGELOG.md "$@"; }

list_interfaces() {
  local name tenant
  for name in h1 h2 h3; do
    for tenant in acme emca; do inside "$name" "$tenant" 'ip -o -4 address; cat /sys/class/net/eth1/address'; done
  done
}

# routes_via GATEWAY HOST CONTAINER
routes_via() { retry shows "^default via $1 " on "$2" docker exec "$3" ip route >/dev/null; }

# Names resolve on all hosts, each within its tenant. acme has its own router, and emca reaches the LAN.
tenants_are_served() {
  local name tenant
  for name in h1 h2 h3; do
    for tenant in acme emca; do retry prints "$tenant-h3" inside "$name" "$tenant" 'timeout 5 wget -qO- web-h3'; done
    retry inside "$name" acme 'ping -c 1 -W 2 198.51.100.1' >/dev/null
    retry inside "$name" emca 'ping -c 1 -W 2 192.0.2.9' >/dev/null
  done
}

# A loop would duplicate answers. The pause may lose one run of requests.
pings_paused_once() {
  local tenant count
  for tenant in acme emca; do
    count=$(inside h1 "$tenant" 'grep -c seq= /pings')
    retry inside h1 "$tenant" "test \$(grep -c seq= /pings) -gt $((count + 5))" >/dev/null
    inside h1 "$tenant" 'killall ping; grep -o "seq=[0-9]* " /pings' | cut -d = -f 2 | sort -n |
      awk -v tenant="$tenant" 'NR > 1 && $1 == last {twice++} $1 > last + 1 {pauses++; lost += $1 - last - 1} {last = $1}
        END {print tenant, "has lost", lost + 0, "pings in", pauses + 0, "pauses, and got", twice + 0, "twice"; exit twice || pauses > 1}'
  done
}

the_changelog_moves_it_to_the_fabric() {
  local name
  PATH=${NETPIPE_TEST_OLD_PROGRAM%/*}:$PATH
  # shellcheck source=/dev/null
  . "$old_root/tests/pages/site.sh"
  touch router
  unshare --net=router sh -ec "ip link add lan up type veth peer eth1 netns $(<h1/pid)
    ip link add link lan vlan10 mtu 1454 up type vlan id 10
    ip address add 10.0.0.254/24 dev vlan10; ip address add 198.51.100.1/32 dev vlan10"
  answered block docs/site.md 'h1# netpipe bridge port add'
  downloads_from h1 h3
  list_interfaces >interfaces
  start_pings

  say "The hosts are upgraded, and form a fabric"
  for name in h1 h2 h3; do
    on "$name" ip route add default via 192.0.2.9
    upgrade_host "$name"
  done
  retry on h1 netpipe fabric init --transport gre --kv http://192.0.2.9:2379 >/dev/null
  for name in h2 h3; do retry on "$name" netpipe fabric join "$(retry on h1 netpipe fabric token)" >/dev/null; done
  all_are_well

  say "The networks gain their tenants, and the old hooks change nothing"
  answered changelog_step 'h1# netpipe network add acme --tenant'
  tenants_are_served
  answered on h2 docker compose up -d --force-recreate --no-deps netpipe
  all_are_well
  fails on h1 netpipe network add acme --carried-by fabric
  no_ping_was_lost

  say "The fabric takes over from the tunnel"
  start_pings
  answered changelog_step 'h1# netpipe tunnel del'
  tenants_are_served
  for name in h1 h2 h3; do answered on "$name" env "ROOT=$current_root" bash -c 'block CHANGELOG.md "sed -i"'; done
  all_are_well
  pings_paused_once
  list_interfaces | diff interfaces -
  for name in h1 h2 h3; do omits '^[0-9]+: wan' on "$name" ip link; done
  downloads_from h1 h3
  answered on h1 netpipe netns add printer
  answered on h1 netpipe attach netns:printer net:emca 10.0.0.99/24
  is_isolated h2
  is_guarded h2

  say "Ports are published, and Docker's networks and devices get the same router"
  answered on h2 netpipe attach site-acme-1 net:acme -p 8081:80
  answered on h2 netpipe attach site-emca-1 net:emca -p 8082:80
  retry prints $'acme-h2\nemca-h2' curl -fsS -m 5 --noproxy '*' 192.0.2.2:808{1,2}
  retry on h3 docker network inspect acme >/dev/null
  on h3 docker run -d --init --name joined --network acme busybox sleep 1000
  on h3 docker run -d --init --name device --network none --device netpipe/net=acme busybox sleep 1000
  for name in joined device; do
    routes_via 10.0.0.254 h3 "$name"
    retry prints acme-h1 on h3 docker exec "$name" timeout 5 wget -qO- web-h1
  done
  fails on h1 netpipe network add acme --default-route
  on h3 docker stop -t 2 joined
  answered on h1 netpipe network add acme --default-route
  on h3 docker start joined
  for name in joined device site-acme-1; do routes_via 10.0.0.4 h3 "$name"; done
}

"$1"
