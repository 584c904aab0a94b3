#!/usr/bin/env bash
# Puts a container into one LAN with each of netpipe's entry points, and with each tool that these stand in for.
# table.txt has the expected results, and the reason for each difference.
# No distribution has pipework. Its rows run if NETPIPE_TEST_PIPEWORK is the path of the script.
# shellcheck source=tests/lan/lib.bash
. "$(dirname "$0")/lib.bash"

TABLE=$ROOT/tests/lan/table.txt
ORIGINAL=${NETPIPE_TEST_PIPEWORK-}
SUBNET=(--subnet 192.0.2.0/24 --gateway "$ROUTER")

# Checks the marks in the table, which needs no host.
each_difference_has_a_reason() {
  awk '
    function complain(text) { print "table.txt: " text >"/dev/stderr"; failed = 1 }
    function unmarked(cell) { sub(/\[.*/, "", cell); return cell }

    /^\[[a-z]+\] +[^ ]/ { reasons[$1]; next }
    $1 == "ROW" { columns = split($0, headings); next }
    /^[a-z]/ {
      if (NF != columns) complain("line " NR " has " NF " cells instead of " columns)
      lines[$1, $3] = $0
      stages[$1]++
    }

    END {
      for (row in stages) if (stages[row] != 3) complain(row " needs a line for the start, the restart and the reboot")
      for (key in lines) {
        split(lines[key], own)
        tool = own[2] == "-" ? own[1] : own[2]
        if (!((tool, own[3]) in lines)) { complain(own[1] " stands in for the unknown row " tool); continue }
        split(lines[tool, own[3]], other)
        if (other[2] != "-") complain(own[1] " stands in for " tool ", which is not a tool")

        for (column = 4; column <= columns; column++) {
          cell = headings[column] " of " own[1] " after the " own[3]
          mark = substr(own[column], length(unmarked(own[column])) + 1)
          differs = unmarked(own[column]) != unmarked(other[column])
          if (differs && !mark) complain(cell " differs from " tool " without a reason")
          if (!differs && mark) complain(cell " has the reason " mark ", but no difference")
          if (mark && !(mark in reasons)) complain(cell " has the unknown reason " mark)
          used[mark]
        }
      }
      for (mark in reasons) if (!(mark in used)) complain("no cell has the reason " mark)
      exit failed
    }' "$TABLE"
}

# The host `tools` has the real tools, and the host `ours` has netpipe, so that netpipe cannot change a tool's results.
# The label `row` tells their containers from sidecars and helpers. Each has the name of its row, and another host name,
# which shows which of them the router learns.

# create_container HOST ENGINE ROW OPTION…
create_container() { on "$1" "$2" create --name "$3" --hostname "$3-host" --label row --restart always "${@:4}" idle >/dev/null; }

run_container() {
  create_container "$@"
  on "$1" "$2" start "$3" >/dev/null
}

create_tools() {
  host_without_docker tools 192.0.2.2/24
  join_lan tools
  add_docker tools
  add_podman tools

  on tools docker network create -d macvlan -o parent=eth0 "${SUBNET[@]}" --ip-range 192.0.2.32/28 lan >/dev/null
  run_container tools docker docker-macvlan --network lan

  on tools podman network create -d macvlan -o parent=eth0 "${SUBNET[@]}" static >/dev/null
  on tools podman network create -d macvlan -o parent=eth0 --ipam-driver dhcp dhcp >/dev/null
  create_container tools podman netavark-static --network static --ip 192.0.2.21
  create_container tools podman netavark-dhcp --network dhcp

  [[ $ORIGINAL ]] || return 0
  import_udhcpc
  run_container tools docker pipework-static
  run_container tools docker pipework-dhcp --network none
}

start_dhcp_helpers() {
  on tools mkdir -p /run/podman
  daemon tools netavark netavark dhcp-proxy --activity-timeout 0
  daemon tools cni /usr/lib/cni/dhcp daemon
  daemon ours cni /usr/lib/cni/dhcp daemon
  retry on tools test -S /run/podman/nv-proxy.sock -a -S /run/cni/dhcp.sock >/dev/null
  retry on ours test -S /run/cni/dhcp.sock >/dev/null
}

# pipework runs udhcpc from the image `busybox`, and udhcpc leaves the configuration of the interface to a script.
import_udhcpc() {
  install -D /dev/stdin root/etc/udhcpc/default.script <<'SCRIPT'
#!/bin/sh -e
ip link set "$interface" up
[ "$1" = bound ] || exit 0
ip address add "$ip/$mask" dev "$interface"
ip route add default via "$router"
SCRIPT
  tar -C root -cf udhcpc.tar .
  on tools docker import "$WORK/udhcpc.tar" busybox >/dev/null
}

create_ours() {
  host_without_docker ours 192.0.2.3/24
  join_lan ours
  add_podman ours
  set_up_netpipe ours
  add_docker ours

  run_container ours docker compat-static
  run_container ours docker compat-dhcp --network none

  run_container ours docker attach --network none
  on ours netpipe attach attach macvlan:eth0 dhcp slaac

  run_container ours docker apply --network none
  echo '{version: 1, attachments: {apply: [{link: "macvlan:eth0", ifname: eth1, address: [dhcp, slaac]}]}}' >topology.yaml
  on ours netpipe apply -f "$WORK/topology.yaml"

  cat >compose.yaml <<'YAML'
services:
  web: {image: idle, container_name: hook, hostname: hook-host, labels: [row], network_mode: none, restart: always}
  netpipe:
    extends: {file: /etc/netpipe/compose.yaml, service: netpipe}
    depends_on: [web]
    post_start: [{command: netpipe attach web macvlan:eth0 dhcp slaac}]
YAML
  on ours docker tag idle busybox
  on ours docker compose -p home -f "$WORK/compose.yaml" up -d

  run_container ours docker device --network none --device netpipe/net=label --label netpipe.attach='macvlan:eth0 dhcp slaac'

  on ours docker network create -d netpipe -o parent=eth0 "${SUBNET[@]}" --ip-range 192.0.2.48/28 lan >/dev/null
  run_container ours docker driver --network lan

  on ours podman network create -d netpipe -o parent=eth0 "${SUBNET[@]}" static >/dev/null
  on ours podman network create -d netpipe -o parent=eth0 --ipam-driver dhcp dhcp >/dev/null
  create_container ours podman plugin-static --network static --ip 192.0.2.31
  create_container ours podman plugin-dhcp --network dhcp
}

# pipework forgets a container that stops, so its users run their script after each start.
run_pipework_scripts() {
  if [[ $ORIGINAL ]]; then
    on tools sh "$ORIGINAL" eth0 pipework-static "192.0.2.20/24@$ROUTER"
    on tools sh "$ORIGINAL" eth0 pipework-dhcp dhcp
  fi
  on ours netpipe pipework eth0 compat-static "192.0.2.30/24@$ROUTER"
  on ours netpipe pipework eth0 compat-dhcp dhcp
}

# call_cni_plugins ADD|DEL
call_cni_plugins() {
  on tools act_as_runtime "$1" cni-macvlan macvlan '"master": "eth0", "ipam": {"type": "dhcp"}'
  on ours act_as_runtime "$1" cni-migrated netpipe '"master": "eth0", "ipam": {"type": "dhcp"}'
  on ours act_as_runtime "$1" cni-native netpipe '"parent": "eth0", "address": ["dhcp", "slaac"]'
}

# act_as_runtime COMMAND ROW PLUGIN KEYS: the container is a sleeping process.
act_as_runtime() {
  local command=$1 row=$2 plugin=$3 result
  [[ $command == DEL ]] || ip netns add "$row"
  result=$(PATH=$PATH:/usr/lib/cni CNI_PATH=/usr/lib/cni CNI_COMMAND=$command CNI_CONTAINERID=$row CNI_IFNAME=eth0 \
    CNI_NETNS=/run/netns/$row "$plugin" <<<"{\"cniVersion\": \"1.0.0\", \"name\": \"$row\", \"type\": \"$plugin\", $4}") || {
    echo "$result" >&2
    return 1
  }

  if [[ $command == DEL ]]; then
    kill "$(<"/run/$row.pid")"
    ip netns del "$row"
  else
    mkdir -p "/etc/netns/$row"
    jq -r '.dns | "nameserver \(.nameservers[]?)", "search \(.search[]?)"' <<<"$result" | grep . >"/etc/netns/$row/resolv.conf" ||
      cp /etc/resolv.conf "/etc/netns/$row"
    ip netns exec "$row" sleep infinity &>/dev/null &
    echo $! >"/run/$row.pid"
  fi
}

# list_containers: prints the name and the process of each running container of this host.
list_containers() {
  local engine name
  for engine in docker podman; do
    "$engine" ps -q -f label=row | xargs -r "$engine" inspect -f '{{.Name}} {{.State.Pid}}' | tr -d /
  done
  for name in $(ip netns list | grep -o '^cni-[a-z]*'); do
    echo "$name $(<"/run/$name.pid")"
  done
}

# examine ROW PID: prints the container's IPv4 address, IPv6 address and MAC, and its cells for routes and names.
examine() {
  local inside=(nsenter --net --target "$2") ipv4 ipv6 mac routes=() names=()
  ipv4=$(list_addresses "$2" -4) ipv6=$(list_addresses "$2" -6)
  mac=$("${inside[@]}" ip -br link show type macvlan | awk '{ print $3 }')

  # Docker's bridge would lead to the internet too. A link-local source would reach it only here, where it is on the router.
  [[ $("${inside[@]}" ip route get "$INTERNET" 2>&1) != *"via $ROUTER "* ]] ||
    ! "${inside[@]}" busybox ping -c 1 -W 1 "$INTERNET" &>/dev/null || routes+=(4)
  [[ ! $ipv6 ]] || ! "${inside[@]}" busybox ping -c 1 -W 1 "$INTERNET6" &>/dev/null || routes+=(6)

  [[ $(resolve "$2" outside.test) != "$INTERNET" ]] || names+=(public)
  [[ $(resolve "$2" nas) != 192.0.2.9 ]] || names+=(lan)
  [[ ! $ipv4 || $(resolve "$2" "$1") != "$ipv4" ]] || names+=(own)

  local IFS=,
  ipv4=${ipv4// /+} ipv6=${ipv6// /+} mac=${mac//$'\n'/+}
  echo "$1 ${ipv4:-none} ${ipv6:-none} ${mac:-none} ${routes[*]:-none} ${names[*]:-none}"
}

examine_all() {
  local row pid
  while read -r row pid; do
    examine "$row" "$pid" &
  done < <(list_containers)
  wait
}
export -f act_as_runtime list_containers examine examine_all

# describe_change BEFORE NOW
describe_change() {
  case $2 in
    none) echo none ;;
    *+*) echo several ;;
    "$1") echo same ;;
    *) if [[ $1 ]]; then echo new; else echo yes; fi ;;
  esac
}

# describe_lease ROW ADDRESS MAC
describe_lease() {
  case $(find_lease "$2") in
    '') echo none ;;
    "$3 $1-host") echo hostname ;;
    "$3 $1") echo name ;;
    "$3 *") echo nameless ;;
    "$3 "*) echo other-name ;;
    *) echo other-mac ;;
  esac
}

# observe STAGE: prints the lines of the table, without the column LIKE.
observe() {
  local row ipv4 ipv6 mac routes names old_ipv4 old_ipv6 old_mac old_lease
  { on tools examine_all & on ours examine_all && wait $!; } | sort >facts
  while read -r row ipv4 ipv6 mac routes names; do
    read -r _ old_ipv4 old_ipv6 old_mac _ <<<"$(grep "^$row " earlier-facts)"
    old_lease=none
    [[ $old_ipv4 == "$ipv4" || ! $(find_lease "$old_ipv4") ]] || old_lease=stays
    echo "$row $1 $(describe_change "$old_ipv4" "$ipv4") $(describe_change "$old_ipv6" "$ipv6")" \
      "$(describe_change "$old_mac" "$mac") $routes $names $(describe_lease "$row" "$ipv4" "$mac") $old_lease"
  done <facts
}

# list_expected STAGE
list_expected() {
  sed 's/\[[a-z]*\]//g' "$TABLE" | awk -v stage="$1" -v original="$ORIGINAL" '
    /^[a-z]/ && $3 == stage && (original || $1 !~ /^pipework-/) { $2 = ""; print }' | tr -s ' ' | sort
}

matches_table() {
  observe "$1" >"observed-$1"
  diff -U 0 --label table.txt --label observed <(list_expected "$1") "observed-$1" >"differences-$1"
}

count_advertisements() { grep -c RTR-ADVERT router.log || true; }
has_advertised_since() { (($(count_advertisements) > $1)); }

# compare STAGE: a difference does not end the scene, so that one run reports all of them.
compare() {
  # Otherwise, a container that should ignore advertisements could pass before it has seen one.
  retry has_advertised_since "$(count_advertisements)" >/dev/null
  RETRY_SECONDS=${PATIENCE:-60} retry matches_table "$1" &>/dev/null || true
  cp facts earlier-facts
  echo "compared after the $1, at $SECONDS s"
}

restart_containers() {
  local machine addresses
  for machine in tools ours; do
    on "$machine" bash -ec 'docker ps -q -f label=row | xargs docker stop; podman stop --all' >/dev/null
  done
  call_cni_plugins DEL
  mapfile -t addresses < <(awk '$2 != "none" { print $2 }' facts)
  await_silence "${addresses[@]}"

  for machine in tools ours; do on "$machine" bash -ec 'docker ps -aq -f label=row | xargs docker start' >/dev/null; done
  start_the_rest
}

reboot_hosts() {
  local machine
  for machine in tools ours; do
    power_cycle "$machine"
    join_lan "$machine"
  done
  start_dhcp_helpers
  for machine in tools ours; do
    retry omits . on "$machine" docker ps -q -f label=row -f status=exited -f status=restarting >/dev/null
  done
  start_the_rest
}

# Starts the containers of Podman and CNI, and runs the scripts.
start_the_rest() {
  on tools podman start --all >/dev/null
  on ours podman start --all >/dev/null
  call_cni_plugins ADD
  run_pipework_scripts
}

each_entry_point_does_what_the_table_says() {
  each_difference_has_a_reason
  [[ $ORIGINAL ]] || echo "NETPIPE_TEST_PIPEWORK is not set, so the rows of pipework are the recorded ones of table.txt"
  : >earlier-facts
  start_router
  create_tools
  create_ours
  start_dhcp_helpers
  start_the_rest
  compare start

  admit_guest
  restart_containers
  compare restart

  admit_guest
  reboot_hosts
  compare reboot

  omits . sed /^@@/d differences-{start,restart,reboot}
}

"$1"
