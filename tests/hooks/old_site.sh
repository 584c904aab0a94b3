#!/usr/bin/env bash
# The VLAN site as the guide of release 0.5.0 builds it: with that release's hooks and sidecar, and a member of the store
# on each host. The guide, the examples and the functions of tests/pages/site.sh are all that release's.
# shellcheck source=scripts/strict.bash
. "$(dirname "$0")/../../scripts/strict.bash"
current_root=$(realpath "$(dirname "$0")/../..")
current_program=$(command -v netpipe)
old_root=$(mktemp -d -p "$HOME")
git --git-dir "$NETPIPE_TEST_GIT" archive 0a6f5ee0 docs examples scripts tests/pages | tar -xC "$old_root"

# The scene repeats commands that give up on the store, and today's program words that differently.
sed -i "s/'no answer within|/&no response within|store .* does not respond|/" "$old_root/tests/pages/site.sh"

# start_pings: until no_ping_was_lost, each tenant's server pings that on the next host.
start_pings() {
  local n tenant
  for n in 1 2 3; do
    for tenant in acme emca; do
      on "h$n" docker exec -d "site-$tenant-1" sh -c "exec ping -i 0.1 10.0.0.$((n % 3 + 1)) >/pings"
      retry inside "h$n" "$tenant" 'grep -q seq= /pings' >/dev/null
    done
  done
}

# The last request may still be on its way, so this waits for later answers, and looks for gaps.
no_ping_was_lost() {
  local name tenant last
  for name in h1 h2 h3; do
    for tenant in acme emca; do
      last=$(inside "$name" "$tenant" 'grep -o "seq=[0-9]* " /pings | tail -n 1')
      retry inside "$name" "$tenant" "tail -n 1 /pings | grep -v '$last'" >/dev/null
      inside "$name" "$tenant" 'killall ping; grep -o "seq=[0-9]* " /pings' | cut -d = -f 2 | sort -n |
        awk -v who="$tenant-$name" '$1 != NR - 1 {print who, "has lost ping", NR - 1; exit 1} END {print who, "has sent", NR}'
    done
  done
}

# list_links HOST: a link that was replaced has another index.
list_links() {
  on "$1" ip -j link | jq -c 'map([.ifindex, .ifname, .master])'
  on "$1" bridge vlan
  for tenant in acme emca; do inside "$1" "$tenant" 'ip -o -4 address'; done
}

# stop_command HOST PATTERN
stop_command() {
  local pid
  pid=$(on "$1" pgrep -f "$2")
  on "$1" kill "$pid"
  retry on "$1" test ! -e "/proc/$pid" >/dev/null
}

# Does the work of install.sh and systemd. The running sidecar keeps the old program, as after a real upgrade.
upgrade_host() {
  local suffix
  for suffix in '' -member; do on "$1" mount --bind -o ro "$current_program$suffix" "/usr/local/bin/netpipe$suffix"; done
  retry on "$1" netpipe setup >/dev/null
  stop_command "$1" '^[^ ]*netpipe(-member| kv serve)'
  start_member "$1"
  retry on "$1" netpipe kv endpoint health >/dev/null
  stop_command "$1" '^[^ ]*netpipe agent'
  start_agent "$1"
}

all_are_well() {
  local name
  for name in h1 h2 h3; do retry on "$name" sh -ec 'netpipe check; netpipe status' >/dev/null; done
}

the_guide_works_with_todays_program() { exec "$old_root/tests/pages/site.sh"; }

an_upgrade_loses_no_packet() {
  local name
  PATH=${NETPIPE_TEST_RELEASE_0_5%/*}:$PATH
  # shellcheck source=/dev/null
  . "$old_root/tests/pages/site.sh"
  shows '^netpipe 0\.5\.0' on h1 netpipe --version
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

  say "Two hosts switch to today's hooks"
  for name in h1 h2; do
    # The tunnel of the old hooks counts as a command's.
    sed '/tunnel add/ s/$/ --exact/' "$current_root/examples/compose/site/compose.yaml" >"$name/compose/site/compose.yaml"
    answered on "$name" docker compose up -d
    retry fails on "$name" pgrep -f '^sh -c echo .* >/run/sidecar/pid && NETPIPE'
  done
  all_are_well
  no_ping_was_lost
  for name in h1 h2 h3; do list_links "$name"; done | diff links -
  is_isolated h2
  is_guarded h2

  say "The host with the old hooks updates a service, and boots"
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

"$1"
