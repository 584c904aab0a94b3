#!/usr/bin/env bash
# Guards that must hold, or be reported, when an engine is unusual, a command is killed, or many jobs come and go.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"

# Many guides for ufw and nftables advise these settings. Docker then has no rules from which to learn its bridges.
create_host_whose_docker_has_no_rules() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  mkdir h1/etc/docker
  echo '{"iptables": false, "ip6tables": false}' >h1/etc/docker/daemon.json
  start_docker h1
  import_server nginx
  here ip route add default via 192.0.2.254
}

a_tenant_reaches_no_network_of_a_docker_without_rules() {
  local name
  create_host_whose_docker_has_no_rules
  here docker network create earlier
  start_netpipe
  add_network customer
  serve guest --network customer
  eventually says guest 203.0.113.1 outside

  here docker network create later
  here docker network create -o com.docker.network.bridge.name=backend named
  for name in bridge earlier later named; do
    serve "in-$name" --network $name
    eventually shows "^in-$name\$" here curl -fsS -m 2 "$(address_of "in-$name")"
    is_kept_from guest "$(address_of "in-$name")"
  done

  here netpipe check --repair
  serve neighbour --network named
  eventually says neighbour "$(address_of in-named)" in-named
  is_kept_from guest "$(address_of in-named)"
  says guest 203.0.113.1 outside
}

add_tenant_with_guest() {
  here netpipe network add customer
  here netpipe netns add guest
  here netpipe attach netns:guest net:customer
}

# Puts a stand-in for a virtual machine, 10.9.0.2, on the bridge `vms`.
add_answering_vm() {
  add_answering_netns vm
  here ip link add vnet0 up master vms type veth peer name eth0 netns vm
  here ip -n vm address add 10.9.0.2/24 dev eth0
  here ip -n vm link set eth0 up
  here ip -n vm route add default via 10.9.0.1
}

# Both bridges are empty when netpipe writes its rules, and no agent notices their first ports.
an_empty_bridge_of_docker_is_closed_and_the_users_own_is_open() {
  create_host_whose_docker_has_no_rules
  here docker network create -o com.docker.network.bridge.name=backend named
  here ip link add vms up type bridge
  here ip address add 10.9.0.1/24 dev vms
  add_tenant_with_guest

  serve in-named --network named
  add_answering_vm

  eventually shows '^vm ' ask_udp 10.9.0.2 99 here ip netns exec guest
  eventually shows '^in-named$' here curl -fsS -m 2 "$(address_of in-named)"
  shows '^no answer$' here ip netns exec guest sh -c "curl -fs -m 2 $(address_of in-named) || echo no answer"
}

# Other Go programs create bridges with a queue length of 0, as Docker does.
tenant_reaches_bridge_without_queue() {
  here ip route add default via 192.0.2.254
  here ip link add vms up txqueuelen 0 type bridge
  here ip address add 10.9.0.1/24 dev vms
  add_tenant_with_guest

  add_answering_vm
  eventually shows '^vm ' ask_udp 10.9.0.2 99 here ip netns exec guest
}

an_empty_bridge_is_open_on_a_host_without_docker() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  tenant_reaches_bridge_without_queue
}

an_empty_bridge_is_open_beside_a_docker_with_rules() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  start_docker h1
  tenant_reaches_bridge_without_queue
}

an_empty_bridge_of_docker_without_ipv4_and_ip6tables_is_closed() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  mkdir h1/etc/docker
  echo '{"ip6tables": false}' >h1/etc/docker/daemon.json
  start_docker h1
  here ip route add default via 192.0.2.254
  here docker network create --ipv4=false --ipv6 --subnet fd00:9::/64 -o com.docker.network.bridge.name=backend named
  add_tenant_with_guest

  here nft list ruleset >rules.nft
  shows 'chain no_listed_bridges' cat rules.nft
  shows '"backend"' grep -A 3 'set bridges' rules.nft
}

docker_28_decides_what_its_own_networks_allow() {
  local mode
  create_connected_host
  add_network customer
  serve guest --network customer
  for mode in nat routed nat-unprotected; do
    here docker network create -o com.docker.network.bridge.gateway_mode_ipv4=$mode $mode
  done
  serve closed --network nat
  serve published --network routed -p 80
  serve unprotected --network nat-unprotected

  eventually says guest "$(address_of published)" published
  eventually says guest "$(address_of unprotected)" unprotected
  is_kept_from guest "$(address_of closed)"
}

# The hook's container has the service's image, environment and volumes, but not its labels. The service without a list
# shows that a hook has a way out.
a_pre_start_hook_has_the_lists_of_its_service() {
  local hook='[{command: [sh, -c, "timeout 3 wget -qO- http://203.0.113.1/ >/out/got || echo no answer >/out/got"]}]'
  create_outside
  create_connected_host
  add_network shop
  mkdir free listed
  cat >shop.yaml <<END
services:
  free: {image: nginx, volumes: ["$WORK/free:/out"], pre_start: $hook}
  listed: {image: nginx, volumes: ["$WORK/listed:/out"], pre_start: $hook, labels: {netpipe.out: none}}
networks:
  default: {name: shop, external: true}
END
  compose up -d
  shows '^outside$' cat free/got
  is_kept_from shop-listed-1 203.0.113.1
  shows '^no answer$' cat listed/got
}

# A stranger on Docker's bridge does not reach `db` there, and `status` finds nothing wrong.
bridge_is_closed() {
  is_kept_from stranger "$(here ask_docker containers/db/json | jq -er .NetworkSettings.Networks.bridge.IPAddress)"
  omits '^(warning|problem).*\bdb\b.*(bridge|list)' print_status
  here docker rm -f db
}

a_list_holds_on_dockers_bridge() {
  create_connected_host
  add_network shop
  add_network vault --in none
  serve stranger

  echo 'the list is an option of attach' >&2
  serve db
  here netpipe attach db net:shop
  eventually says stranger "$(here ask_docker containers/db/json | jq -er .NetworkSettings.Networks.bridge.IPAddress)" db
  here netpipe attach db net:shop --in none --out none
  bridge_is_closed

  echo 'the list is a label' >&2
  serve db --network shop --label netpipe.in=none
  here docker network connect bridge db
  bridge_is_closed

  echo "the list is a network's default" >&2
  serve db --network vault
  here docker network connect bridge db
  bridge_is_closed
}

# The scenes with kills need neither Docker nor an agent, which would finish the killed command's work.
create_host_without_agent() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  here ip route add default via 192.0.2.254
}

# answer_udp NAME [COMMAND…]: in the namespace that the command enters, answers at port 99 with the name and the client's address.
answer_udp() {
  start "$1-udp.log" "${@:2}" python3 -uc 'import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 99))
print("listening")
while True:
    client = server.recvfrom(99)[1]
    server.sendto(f"{sys.argv[1]} {client[0]}".encode(), client)' "$1"
  retry grep -q listening "$1-udp.log" >/dev/null
}

# add_answering_netns NAME
add_answering_netns() {
  here netpipe netns add "$1"
  answer_udp "$1" here ip netns exec "$1"
}

# ask_udp ADDRESS PORT [COMMAND…]: prints the answer, or `no answer`. The client's port is fixed, so all calls are one flow.
ask_udp() {
  "${@:3}" python3 -c 'import socket, sys
client = socket.socket(type=socket.SOCK_DGRAM)
client.bind(("", 4000))
client.settimeout(1)
client.connect((sys.argv[1], int(sys.argv[2])))
client.send(b"?")
try:
    print(client.recv(99).decode())
except OSError:
    print("no answer")' "$1" "$2"
}

# with_each_kill PREPARE FINISH ARGUMENT…: runs netpipe between two functions: once to its end, and then once for each of
# its messages to connection tracking, before which it is killed.
with_each_kill() {
  local number numbers
  $1
  here strace -o "$WORK/calls" -e trace=sendto netpipe "${@:3}"
  $2
  # strace cannot name the messages of a socket in another namespace, such as a tenant's router.
  numbers=$(grep ^sendto calls | grep -nE 'CTNETLINK|nlmsg_type=0x10[0-2] ' | cut -d: -f1)
  for number in $numbers; do
    echo "the kill comes before message $number" >&2
    $1
    here strace -o /dev/null -e trace=sendto -e "inject=sendto:signal=KILL:when=$number" netpipe "${@:3}" || true
    $2
  done
}

publish_old() {
  here netpipe attach netns:old net:lan 10.1.0.5/24 -p 9999:99/udp
  eventually shows '^old ' ask_udp 192.0.2.1 9999
}

give_the_address_to_new() {
  here netpipe detach netns:old
  here netpipe check --repair
  here netpipe attach netns:new net:lan 10.1.0.5/24
  shows '^no answer$' ask_udp 192.0.2.1 9999
  here netpipe detach netns:new
}

# The next container gets the address and publishes nothing, while a client outside keeps sending.
a_killed_detach_leaves_no_way_into_the_next_container() {
  create_host_without_agent
  add_answering_netns old
  add_answering_netns new
  here netpipe network add lan --bridge br0 --subnet 10.1.0.0/24 --nat
  with_each_kill publish_old give_the_address_to_new detach netns:old
}

ask_the_service() { ask_udp 10.1.0.254 99 here ip netns exec client; }

make_old_the_backend() {
  here netpipe attach netns:old net:shop 10.1.0.5/24 --service api --exact
  here netpipe attach netns:new net:shop 10.1.0.6/24 --exact
  eventually shows '^old ' ask_the_service
  here netpipe attach netns:new net:shop 10.1.0.6/24 --service api
}

the_flow_moves_to_new() {
  here netpipe attach netns:old net:shop 10.1.0.5/24 --service web --exact
  shows '^new ' ask_the_service
}

a_killed_change_of_a_service_leaves_no_flow_at_the_old_backend() {
  create_host_without_agent
  add_answering_netns old
  add_answering_netns new
  here netpipe netns add client
  here netpipe network add shop --tenant shop --subnet 10.1.0.0/24
  here netpipe attach netns:client net:shop
  with_each_kill make_old_the_backend the_flow_moves_to_new attach netns:old net:shop 10.1.0.5/24 --service web --exact
}

undrain() {
  here netpipe host drain h1 --undo
  eventually shows '^old ' ask_the_service
}

the_flow_ends() {
  here netpipe host drain h1 --close
  shows '^no answer$' ask_the_service
}

a_killed_drain_leaves_no_flow_at_a_backend() {
  create_host_without_agent
  add_answering_netns old
  here netpipe netns add client
  here netpipe network add shop --tenant shop --subnet 10.1.0.0/24
  here netpipe attach netns:client net:shop
  here netpipe attach netns:old net:shop --service api
  with_each_kill undrain the_flow_ends host drain h1 --close
}

ask_the_outside() { ask_udp 192.0.2.254 99 here ip netns exec client; }

use_the_first_exit() {
  here netpipe tenant set shop --exit 192.0.2.11
  eventually shows ' 192.0.2.11$' ask_the_outside
}

the_flow_takes_the_second_exit() {
  here netpipe tenant set shop --exit 192.0.2.12
  shows ' 192.0.2.12$' ask_the_outside
}

a_killed_change_of_an_exit_leaves_no_flow_at_the_old_address() {
  create_host_without_agent
  answer_udp outside
  here sh -ec 'ip address add 192.0.2.11/24 dev eth0; ip address add 192.0.2.12/24 dev eth0'
  here netpipe netns add client
  here netpipe network add shop
  here netpipe attach netns:client net:shop
  with_each_kill use_the_first_exit the_flow_takes_the_second_exit tenant set shop --exit 192.0.2.12
}

up_with_database() {
  local project=$1
  cat >"$1.yaml" <<END
services:
  db: {image: nginx, command: "sh -c 'echo $1 >/tmp/index.html; exec httpd -f -h /tmp'"}
  app: {image: nginx}
networks:
  default: {driver: netpipe, driver_opts: {tenant: acme}, ipam: {driver: netpipe}}
END
  compose up -d
}

# resolves CONTAINER NAME
resolves() { shows "^Name:" here docker exec "$1" nslookup -type=a "$2."; }

# Two projects share a tenant, and each has a `db`. The jobs have 10,250 names in all, which aliases make quick.
a_stopped_database_stays_its_projects_after_many_jobs() {
  local number aliases
  create_connected_host
  up_with_database live
  up_with_database test
  eventually says test-app-1 db test
  here docker stop test-db-1
  eventually fails resolves test-app-1 test-db-1
  is_kept_from test-app-1 db

  add_network ci
  serve runner --network ci
  here netpipe netns add job
  for number in {1..41}; do
    mapfile -t aliases < <(seq -f "--alias=job$number-%g" 250)
    here netpipe attach netns:job net:ci "${aliases[@]}" >/dev/null
    eventually resolves runner "job$number-250"
    here netpipe detach netns:job >/dev/null
  done
  eventually fails resolves runner job41-250
  says live-app-1 db live
  is_kept_from test-app-1 db
}

# Each preview of a CI runner has a service with its own name, and is removed before the next starts. The subnet has five
# free addresses. A removed container keeps its address for 10 seconds unless the next has its name, so all have one name.
services_of_finished_jobs_do_not_use_up_a_network() {
  local number
  create_connected_host
  add_network ci --tenant ci --subnet 10.1.0.0/29
  for number in {1..7}; do
    here docker create --name preview --network ci --label "netpipe.service=web$number" nginx
    eventually here docker start preview
    eventually shows "^web$number " here netpipe service list
    here docker rm -f preview
  done
}

# join_fabric: h1 becomes the only manager of h1 and h2.
join_fabric() {
  local token
  machine=h1 start_netpipe
  machine=h2 start_netpipe
  token=$(on h1 netpipe fabric init --transport vxlan --advertise 192.0.2.1 --json | jq -r .token)
  retry on h2 netpipe fabric join "$token"
}

list_backups() { find h1/data/netpipe/backups -name '*.backup' -exec md5sum {} + | grep .; }
find_store() { on h1 pgrep -f '^[^ ]*netpipe[^ ]* kv serve'; }
has_another_store() { omits "^$1\$" find_store; }

# The agent counts crashes until the store has run for 15 seconds, and the managers may change while it reports them.
crashes_are_over() {
  local pid
  list_backups || return 0
  pid=$(find_store) && (($(on h1 ps -o etimes= -p "$pid") > 15)) && on h1 netpipe status
}

# The kernel kills the store when memory is short, and a failing store is when a backup is needed.
daily_backups_survive_three_crashes_of_the_store() {
  local pid
  host_without_docker h1 192.0.2.1/24
  host_without_docker h2 192.0.2.2/24
  join_fabric
  retry list_backups
  for _ in 1 2 3; do
    pid=$(find_store)
    on h1 kill -KILL "$pid"
    retry has_another_store "$pid"
  done

  retry crashes_are_over
  list_backups
  shows '^store: +on h1$' on h1 netpipe status
  retry on h2 netpipe network add shop
  on h1 netpipe fabric backup "$WORK/new.backup"
}

restore_snapshot() {
  cut_power
  rm -r "$machine/data"
  mv snapshot "$machine/data"
  power_on "$machine"
  here sh -ec 'cd /proc/sys/kernel/random; cat uuid >/run/boot_id; mount --bind /run/boot_id boot_id'
  here netpipe check --host --repair || (($? == 1)) # as netpipe-boot.service
  start_agent "$machine"
  start_docker "$machine"
}

is_cut_off() { omits . inside "$1" ip link show type veth; }

# The manager's virtual machine returns to a snapshot, with a container that was removed since. The database on the other
# host has that container's address now, and loses it.
status_names_a_container_that_a_restored_snapshot_has_cut_off() {
  local address machine=h1
  create_bare_host
  machine=h2 create_bare_host
  join_fabric
  add_network shop
  serve old --network shop --restart always
  address=$(address_of old)
  eventually shows "\b$address\b" on h2 netpipe ip list shop
  # A file can vanish during the copy.
  eventually sh -ec 'rm -rf snapshot; cp -a h1/data snapshot'

  here docker rm -f old
  machine=h2
  retry omits "\b$address\b" here netpipe ip list shop
  eventually here ask_docker networks/shop
  serve db --network shop --restart always
  shows "^$address\$" address_of db

  machine=h1 restore_snapshot
  retry is_cut_off db
  eventually shows '^problem.*\bdb\b' print_status
  fails here netpipe status
}

the_manual_lists_each_file_of_the_state_directory() {
  local table name pattern
  create_connected_host
  add_network shop
  serve web --network shop
  here netpipe fabric init --transport vxlan
  here netpipe agent pause web
  here netpipe stats
  eventually here docker exec web nslookup -type=a web.

  # shellcheck disable=SC2016 # these are Markdown's backticks
  table=$(sed -n '/^### The state directory/,/^## /p' "$ROOT/docs/reference.md" | cut -s -d'|' -f2 | grep -o '`[^`]*`' | tr -d '`/')
  for name in $(here ls /var/lib/netpipe); do
    while read -r pattern; do
      # shellcheck disable=SC2053 # the table has patterns
      [[ $name != $pattern ]] || continue 2
    done <<<"$table"
    echo "the table lacks $name" >&2
    return 1
  done
}

"$1"
