#!/usr/bin/env bash
# Everyday commands of Compose on a project whose hooks do not change.
# shellcheck source=tests/hooks/lib.bash
. "$(dirname "$0")/lib.bash"

the_smallest_project_follows_commands_and_edits() {
  create_host
  here docker run -d --name web --network none nginx
  cat >shop.yaml <<'END'
services:
  web: {image: nginx, network_mode: none}
  netpipe:
    extends: {file: /etc/netpipe/compose.yaml, service: netpipe}
    depends_on: [web]
    post_start: [{command: netpipe attach web br0 10.0.0.5/24}]
END
  compose up -d
  has shop-web-1 'br0 10.0.0.5/24'
  compose restart
  gets shop-web-1 'br0 10.0.0.5/24'
  compose rm -sf web
  compose up -d
  gets shop-web-1 'br0 10.0.0.5/24'

  sed -i s/10.0.0.5/10.0.0.6/ shop.yaml
  compose up -d
  has shop-web-1 'br0 10.0.0.6/24'

  sed -i 's|br0 10.0.0.6/24|net:acme|' shop.yaml
  compose up -d
  compose up -d --scale web=2
  gets shop-web-1 'br10 10.10.0.1/24'
  gets shop-web-2 'br10 10.10.0.2/24'
  eventually inside shop-web-1 ping -c 1 -W 1 10.10.0.2
  has web ''
  is_well

  compose down
  eventually shows '^$' list_addresses
}

restarts_keep_each_address() {
  local command
  create_host
  # An address that is assigned anew would be this lower one.
  here sh -ec 'netpipe netns add earlier; netpipe attach netns:earlier net:acme'
  up 'attach web net:acme' 'attach db br0 10.0.0.6/24'
  here netpipe detach netns:earlier

  for command in 'up -d' 'restart web' restart 'restart netpipe' 'stop; compose start' 'stop; compose up -d' \
    'kill; compose up -d' 'up -d --force-recreate web' 'up -d --force-recreate' 'stop; compose start web db'; do
    eval "compose $command"
    gets shop-web-1 'br10 10.10.0.2/24'
    gets shop-db-1 'br0 10.0.0.6/24'
  done
  await_cleanup
  has shop-web-1 'br10 10.10.0.2/24'
  is_well
}

each_container_of_a_service_is_attached() {
  create_host
  services='web db job=0' up 'attach web net:acme' 'attach db br0 auto --subnet 10.0.0.0/24' 'attach job net:emca'
  compose up -d --scale web=3 --scale db=2 --scale job=1
  gets shop-web-2 'br10 10.10.0.[23]/24'
  gets shop-web-3 'br10 10.10.0.[23]/24'
  gets shop-db-2 'br0 10.0.0.2/24'
  gets shop-job-1 'br20 10.10.0.1/24'
  compose run --rm -T web timeout 60 sh -c 'until ping -c 1 -W 1 10.10.0.1 2>/dev/null; do sleep 0.2; done'

  compose up -d
  compose rm -sf db
  eventually shows '^10.10.0.1$' list_addresses
  compose up -d
  gets shop-db-1 'br0 10.0.0.1/24'
  has shop-web-1 'br10 10.10.0.1/24'
  is_well
}

# All three addresses are probed before the first replica announces its own.
replicas_in_a_lan_share_one_probe() {
  create_host
  here sh -c 'ip link add br0 up type bridge && ip link add up0 up master br0 type veth peer name far0 && ip link set far0 up'
  here setsid -f sh -c 'exec timeout 300 tcpdump -Z root --immediate-mode -tlni far0 arp >/run/arp 2>&1 </dev/null'
  here timeout 60 sh -c 'until grep -qs listening /run/arp; do sleep 0.1; done'
  services=web=3 up 'attach web br0 auto --subnet 10.0.0.0/24'
  gets shop-web-3 'br0 10.0.0.[123]/24'
  here timeout 60 sh -c 'until grep -q "tell 10" /run/arp; do sleep 0.1; done'
  shows '^3$' here sh -c 'sed "/tell 10/q" /run/arp | grep -o "10.0.0.[123] tell 0.0.0.0" | sort -u | wc -l'
}

a_static_address_serves_one_container() {
  create_host
  up 'attach web br0 10.0.0.5/24'
  compose up -d --scale web=2
  eventually shows shop-web-2 print_status
  has shop-web-1 'br0 10.0.0.5/24'
  has shop-web-2 ''

  compose up -d
  eventually omits shop-web-2 print_status
  has shop-web-1 'br0 10.0.0.5/24'
  is_well
}

# The first replica holds the published port, so the first hook fails for the second replica.
a_failed_hook_leaves_no_replica_unguarded() {
  local services=web
  create_host
  here netpipe network add lab --bridge br5 --subnet 10.5.0.0/24 --nat
  up 'attach web net:lab -p 8080:7 --port-security' 'attach web net:lab'
  compose up -d --scale web=2
  fails here netpipe check --repair
  has shop-web-2 ''

  services=web=2 up 'attach web net:lab --port-security' 'attach web net:lab'
  gets shop-web-2 'br5 10.5.0.3/24'
  is_well
}

containers_outside_the_project_get_nothing() {
  local name
  create_host
  # Compose gives these labels to the images that it builds (pkg/compose/build.go), and containers inherit them.
  import_server shop-web -c "LABEL $(echo com.docker.compose.{project=shop,service=web,version=2.40.3})"
  here docker run -d --name web --network none shop-web
  project=blog up 'attach db net:emca'
  up 'attach web net:acme'

  here docker run -d --name later --network none shop-web
  project=blog compose restart web
  # The agent has seen the earlier starts when it attaches this replica.
  compose up -d --scale web=2
  gets shop-web-2 'br10 10.10.0.2/24'
  for name in web later blog-web-1 shop-db-1; do has "$name" ''; done

  compose down
  eventually shows '^10.10.0.1$' list_addresses
  has blog-db-1 'br20 10.10.0.1/24'
}

a_service_of_an_inactive_profile_is_attached_when_it_starts() {
  create_host
  here docker run -d --name debug --network none nginx
  services=web write_project 'attach debug net:emca' 'attach web net:acme'
  echo '  debug: {image: nginx, network_mode: none, profiles: [debug]}' >>shop.yaml
  compose up -d
  has shop-web-1 'br10 10.10.0.1/24'

  compose --profile debug up -d
  gets shop-debug-1 'br20 10.10.0.1/24'
  has debug ''
  is_well
}

down_frees_addresses_and_leaves_tunnels() {
  create_host
  up 'tunnel add vxlan wan --vni 7 --bridge br0 --remote 192.0.2.7' 'attach web br0 10.0.0.5/24' 'attach db net:acme'
  compose down
  eventually shows '^$' list_addresses
  here netpipe check --repair
  shows '^192.0.2.7$' list_peers wan
  is_well

  project=blog up 'attach web br0 10.0.0.5/24'
  up 'attach web net:emca'
  has shop-web-1 'br20 10.10.0.1/24'
  has shop-db-1 ''
  has blog-web-1 'br0 10.0.0.5/24'
}

# The stopped agent stands for one that is slower than a script's next command.
down_ends_the_hooks_although_up_follows_at_once() {
  create_host
  up 'attach web net:acme' 'attach db br0 10.0.0.6/24'
  stop_daemon h1 agent
  compose down
  sed -i '/^  netpipe:/,$d' shop.yaml
  compose up -d

  start_agent h1
  eventually omits '_hooks' here netpipe kv get --prefix /netpipe/v1
  gets shop-web-1 ''
  gets shop-db-1 ''
  is_well
  shows '^$' list_addresses
}

an_updater_replaces_all_containers_at_once() {
  create_host
  up 'attach web net:acme' 'attach db br0 10.0.0.6/24'
  stop_daemon h1 agent
  here docker rm -f shop-{netpipe,web,db}-1
  compose create
  here docker start shop-{web,db,netpipe}-1

  start_agent h1
  await_cleanup
  gets shop-web-1 'br10 10.10.0.1/24'
  gets shop-db-1 'br0 10.0.0.6/24'
  is_well
}

# Watchtower removes the containers, dependents first, and then creates each from its old settings.
an_updater_empties_the_project_for_a_while() {
  local name
  create_host
  # An address that is assigned anew would be this lower one.
  here sh -ec 'netpipe netns add earlier; netpipe attach netns:earlier net:acme'
  up 'attach web net:acme' 'attach db br0 10.0.0.6/24'
  here sh -ec 'netpipe detach netns:earlier; netpipe shape shop-web-1 --rate 10mbit'

  for _ in 1 2; do
    for name in shop-{netpipe,db,web}-1; do
      here ask_docker "containers/$name/json" | jq '.Config + {HostConfig}' >"$name.json"
      here docker rm -f "$name"
    done
    eventually shows '^$' list_addresses
    for name in shop-{web,db,netpipe}-1; do
      here curl -fsS --unix-socket /run/docker.sock --json "@$WORK/$name.json" "http://engine/containers/create?name=$name"
      here docker start "$name"
    done
    gets shop-web-1 'br10 10.10.0.2/24'
    gets shop-db-1 'br0 10.0.0.6/24'
    shows 10Mbit inside shop-web-1 tc qdisc
  done
  await_cleanup
  is_well

  compose up -d --scale web=2
  gets shop-web-2 'br10 10.10.0.1/24'
}

a_hook_is_never_a_plain_command() {
  local services=web long_name
  long_name=$(printf 'shop%061d' 0)
  create_host
  here docker run -d --name web --network none nginx

  project=$long_name fails up 'attach web br0 10.0.0.5/24'
  shows '1 to 64' here sh -c "docker logs $long_name-netpipe-1 2>&1"

  up '!/usr/local/bin/netpipe attach web br0 10.0.0.5/24' "!sh -c 'exec netpipe attach web br1 10.1.0.5/24 </etc/hosts'" \
    "!sh -c 'netpipe attach web br2 10.2.0.5/24 <<END\\ninput\\nEND'"
  has shop-web-1 'br0 10.0.0.5/24, br1 10.1.0.5/24, br2 10.2.0.5/24'
  has web ''

  # Nor is a plain command ever a hook.
  compose exec -T netpipe sh -c 'netpipe attach web br3 10.3.0.5/24 </etc/hosts'
  has web 'br3 10.3.0.5/24'
}

a_sidecar_that_starts_without_its_hooks_removes_nothing() {
  create_host
  up 'attach web net:acme' 'attach db net:acme'
  open_connection shop-web-1 shop-db-1
  here docker restart shop-netpipe-1
  await_cleanup
  connection_is_open

  # This second sidecar may end in the middle of its hooks.
  compose run --rm -T netpipe true || true
  compose exec -T netpipe netpipe list
  here netpipe check --repair
  connection_is_open
}

"$1"
