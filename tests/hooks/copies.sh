#!/usr/bin/env bash
# Projects with their own copy of the sidecar's files, and hosts that the last release has set up.
# shellcheck source=tests/hooks/lib.bash
. "$(dirname "$0")/lib.bash"
current_program=$PROGRAM

# A running sidecar keeps the old program, as after a real upgrade.
upgrade_host() {
  local suffix
  stop_daemon "$machine" agent
  for suffix in '' -member; do here mount --bind -o ro "$current_program$suffix" "/usr/local/bin/netpipe$suffix"; done
  here netpipe setup >/dev/null
  start_agent "$machine"
}

# in_old_example NAME ARGUMENT…: runs Compose on that project.
in_old_example() { here "$NETPIPE_TEST_COMPOSE" -f "$WORK/examples/compose/provider/$1/compose.yaml" "${@:2}"; }

# The commands are those of each example's README.
old_examples_work() {
  git --git-dir "$NETPIPE_TEST_GIT" archive a314548d examples/compose/provider | tar -x
  create_host
  in_old_example lamp up -d
  eventually shows '^row 1 ' here curl -fsS -m 5 10.50.0.10/cgi-bin/index
  in_old_example lamp restart web
  eventually shows '^row 1 ' here curl -fsS -m 5 10.50.0.10/cgi-bin/index
  shows lamp here netpipe compose list
  in_old_example lamp down
  eventually has_no_link br-lamp

  ip address add 192.0.2.9/24 dev switch
  start dhcp.log dnsmasq --keep-in-foreground --conf-file=/dev/null --user=root --pid-file= --port=0 --no-ping \
    --dhcp-range=192.0.2.100,192.0.2.250,1h --dhcp-leasefile="$WORK/leases"
  in_old_example macvlan-dhcp up -d
  eventually shows lan-printer-1 cat leases
  here netpipe dhcp list --json | jq -e 'length == 2'
  in_old_example macvlan-dhcp down
  eventually omits lan- here netpipe dhcp list
  eventually shows '^$' list_addresses
}

the_examples_files_work_without_setup() {
  local sidecar_file=$ROOT/examples/compose/provider/netpipe.yaml
  create_bare_host
  up 'attach web br0 10.0.0.5/24' 'attach db br0 10.0.0.6/24'
  up 'attach web br0 10.0.0.7/24' 'attach db br0 10.0.0.6/24'
  has shop-web-1 'br0 10.0.0.7/24'

  start_agent h1
  up 'attach web br0 10.0.0.7/24'
  gets shop-db-1 ''
}

# Like a stack manager in a container, Compose has the project in a directory that the host lacks.
a_copied_sidecar_needs_no_file_on_the_host() {
  create_host
  sidecar_file=netpipe.yaml write_project 'attach web br0 10.0.0.5/24'
  here unshare --mount sh -ec "mount -t tmpfs manager /etc/netpipe; cd /etc/netpipe
    cp $WORK/shop.yaml $ROOT/examples/compose/provider/netpipe.yaml .; $NETPIPE_TEST_COMPOSE -p shop -f shop.yaml up -d"
  has shop-web-1 'br0 10.0.0.5/24'
}

hooks_work_with_userns_remap() {
  host_without_docker h1 192.0.2.1/24
  mkdir h1/etc/docker
  echo '{"userns-remap": "nobody:nogroup"}' >h1/etc/docker/daemon.json
  echo nobody:200000:65536 | tee h1/etc/subuid >h1/etc/subgid
  start_docker h1
  here docker import "$WORK/image.tar" busybox
  import_server nginx
  set_up_netpipe

  up 'attach web br0 10.0.0.5/24' 'attach db br0 10.0.0.6/24'
  shows 200000 compose exec -T web cat /proc/self/uid_map
  up 'attach web br0 10.0.0.5/24'
  has shop-web-1 'br0 10.0.0.5/24'
  gets shop-db-1 ''
}

a_running_project_survives_the_upgrade() {
  PROGRAM=$NETPIPE_TEST_OLD_PROGRAM create_host
  up 'attach web br0 10.0.0.5/24' 'attach db br0 10.0.0.6/24'
  open_connection shop-web-1 shop-db-1
  upgrade_host
  is_well
  compose restart netpipe
  compose up -d --force-recreate --no-deps netpipe
  connection_is_open

  up 'attach web br0 10.0.0.7/24'
  has shop-web-1 'br0 10.0.0.7/24'
  gets shop-db-1 ''
}

# pings_from ADDRESS: web pings db from that address.
pings_from() { inside shop-web-1 ping -c 1 -W 2 -I "$1" 10.0.0.6; }

port_security_outlasts_the_upgrade() {
  PROGRAM=$NETPIPE_TEST_OLD_PROGRAM create_host
  here netpipe network add lab --bridge br0 --subnet 10.0.0.0/24 --port-security
  up 'attach web net:lab 10.0.0.5/24' 'attach db net:lab 10.0.0.6/24'
  open_connection shop-web-1 shop-db-1

  upgrade_host
  is_well
  connection_is_open
  inside shop-web-1 ip address add 10.0.0.77/32 dev lo
  pings_from 10.0.0.5
  fails pings_from 10.0.0.77
}

# The manager stays at the last release, so h2 has only the permissions that it got when it joined.
hooks_work_on_a_host_that_joined_a_fabric_earlier() {
  local machine token
  for machine in h1 h2; do PROGRAM=$NETPIPE_TEST_OLD_PROGRAM create_bare_host; done
  token=$(on h1 netpipe fabric init --transport vxlan --advertise 192.0.2.1 --json | jq -r .token)
  start_agent h1
  retry on h2 netpipe fabric join "$token"
  start_agent h2
  retry on h1 netpipe network add acme --bridge br10 --subnet 10.10.0.0/24

  upgrade_host
  retry here netpipe network show acme
  up 'attach web net:acme' 'attach db net:acme'
  compose up -d --scale web=2
  gets shop-web-2 'br10 10.10.0.3/24'
  up 'attach web net:acme'
  gets shop-db-1 ''
  machine=h1 is_well
}

"$1"
