#!/usr/bin/env bash
# The VLAN sites as the last release builds them. The guide, the examples and the functions of tests/pages are all that
# release's.
# shellcheck source=scripts/strict.bash
. "$(dirname "$0")/../../scripts/strict.bash"
current_program=$(command -v netpipe)
old_root=$(mktemp -d -p "$HOME")
git --git-dir "$NETPIPE_TEST_GIT" archive a314548d docs examples scripts tests/pages | tar -xC "$old_root"

# README's output and picture are no stable interface.
sed -i '/^retry .*_readmes_/d' "$old_root/tests/pages/site.sh"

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
  exec "$old_root/tests/pages/site.sh"
}

an_upgrade_loses_no_packet() {
  local name
  PATH=${NETPIPE_TEST_OLD_PROGRAM%/*}:$PATH
  # shellcheck source=/dev/null
  . "$old_root/tests/pages/trunk-site.sh"
  shows '^netpipe 0\.7\.0' on h1 netpipe --version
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

  say "Compose removes the site"
  answered on h1 netpipe detach netns:printer
  for name in h1 h2 h3; do answered on "$name" sh -ec 'docker compose down; netpipe tunnel del wan'; done
  for name in h1 h2 h3; do retry omits br0 on "$name" ip link >/dev/null; done
  retry omits '10\.0\.0\.' on h1 netpipe ip list >/dev/null
}

"$1"
