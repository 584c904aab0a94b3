#!/usr/bin/env bash
# The first table of README.md, from top to bottom on one host. Each function checks the promise of one row.
# shellcheck source=tests/hooks/lib.bash
. "$(dirname "$0")/lib.bash"

mapfile -t rows < <(awk -F '|' '/^\| \[/ { found = 1; split($3, parts, "`"); print parts[2]; next } found { exit }' "$ROOT/README.md")
((${#rows[@]} == 6))

# run_row NUMBER: the reader's directory has etcd's certificates.
run_row() { here env -C /opt/reader sh -exc "${rows[$1 - 1]}"; }

plug_a_container_into_a_bridge() {
  run_row 1
  has web 'br0 10.0.0.5/24, docker0 .*'
}

give_a_tenant_a_vlan() {
  run_row 2
  has db 'br0 10.0.0.6/24, docker0 .*'
  fails inside db ping -c 1 -W 1 10.0.0.5
}

# The switch stands for the other host.
connect_hosts_with_gre() {
  ip address add 192.0.2.2/24 dev switch
  ip link add far up type gretap local 192.0.2.2 remote 192.0.2.1
  ip link add link far name far.10 up type vlan id 10
  ip address add 10.0.0.99/24 dev far.10

  run_row 3
  eventually inside db ping -c 1 -W 1 10.0.0.99
  fails inside web ping -c 1 -W 1 10.0.0.99
}

attach_in_a_hook() {
  printf 'services:\n  web: {image: nginx}\n  %s\n' "${rows[3]}" >shop.yaml
  compose up -d
  shows 'br0 10.0.0.7/24' list_links shop-web-1
  has web 'br0 10.0.0.5/24, docker0 .*'
  eventually inside web ping -c 1 -W 1 10.0.0.7
}

keep_addresses_in_etcd() {
  start_etcd /opt/reader
  # With systemd, `setup` restarts the agent.
  stop_daemon h1 agent
  run_row 5
  start_agent h1
  shows shop-web-1 list_etcd_keys /opt/reader

  sed -i s/10.0.0.7/10.0.0.8/ shop.yaml
  compose up -d
  shows '^10.0.0.5 10.0.0.8$' list_addresses
}

create_a_routed_network() {
  run_row 6
  here docker run -d --name cache --network shop nginx
  here docker run --rm --network shop busybox ping -c 1 -W 20 cache
  fails inside cache ping -c 1 -W 1 10.0.0.5
}

the_rows_for_bridges_hooks_etcd_and_tenants_work() {
  plug_a_container_into_a_bridge
  attach_in_a_hook
  keep_addresses_in_etcd
  create_a_routed_network
  is_well
}

the_rows_for_vlans_and_gre_work() {
  plug_a_container_into_a_bridge
  give_a_tenant_a_vlan
  connect_hosts_with_gre
  attach_in_a_hook
}

create_bare_host
here netpipe setup >/dev/null
start_agent h1
here netpipe kv certs /opt/reader --host 192.0.2.1 >/dev/null
for name in web db; do here docker run -d --name "$name" nginx; done
"$1"
