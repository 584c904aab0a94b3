#!/usr/bin/env bash
# Each scene changes something private to an engine on which a guard relies; docs/design/engines.md has the table. The
# guard must then hold, the start must be refused, or `status` must fail.
# shellcheck source=tests/guards/lib.bash
. "$(dirname "$0")/lib.bash"

# patch_program FILE OLD NEW: gives the host a copy of a program in which a text is replaced by one of the same length.
patch_program() {
  local copy=h1/bin/${1##*/}
  grep -qaF "$2" "$1"
  rm -f "$copy"
  LC_ALL=C sed "s/$2/$3/g" "$1" >"$copy"
  chmod +x "$copy"
}

status_fails() { fails here netpipe status && shows "^problem.*$1" print_status; }

# The outside is reachable from the first instruction on, unless a list prevents that.
FETCH='timeout 2 wget -qO- http://203.0.113.1/ || echo no answer'

create_docker_host() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  "$@"
  start_docker h1
  import_server nginx
  here ip route add default via 192.0.2.254
  start_netpipe
  add_network shop
}

# Docker's API opens a link that netpipe has closed, so a container without lists still gets out.
dockers_lists_hold() {
  shows '^no answer$' here docker run --rm --network shop --label netpipe.out=none "$@" nginx sh -c "$FETCH"
  serve listed --network shop --label netpipe.out=none "$@"
  serve free --network shop "$@"
  eventually says free 203.0.113.1 outside
  is_kept_from listed 203.0.113.1
  grep -q 'cannot read the labels' h1-agent.log
}

device_is_refused() {
  shows 'error during container init|OCI runtime' print_failure \
    here docker run --rm --network none --device netpipe/net=shop --label netpipe.out=none "$@" nginx true
}

print_failure() { ! "$@" 2>&1; }

dockers_container_file_has_another_name() {
  create_docker_host patch_program "$(command -v dockerd)" config.v2.json config.v3.json
  dockers_lists_hold
  device_is_refused
}

# The runtime runs after Docker has written the file, and before netpipe reads it.
add_renaming_runtime() {
  cat >h1/bin/renaming <<'END'
#!/bin/bash
[[ " $* " != *' create '* ]] || sed -i 's/"Labels":/"Tags":/' "/var/lib/docker/containers/${*: -1}/config.v2.json"
exec runc "$@"
END
  chmod +x h1/bin/renaming
  mkdir -p h1/etc/docker
  echo "{\"runtimes\": {\"renaming\": {\"path\": \"$WORK/h1/bin/renaming\"}}}" >h1/etc/docker/daemon.json
}

dockers_labels_have_another_name() {
  create_docker_host add_renaming_runtime
  dockers_lists_hold --runtime renaming
  device_is_refused --runtime renaming
}

# Without its image's labels, netpipe cannot tell which lists are the container's own.
dockers_image_store_has_another_name() {
  create_docker_host patch_program "$(command -v dockerd)" imagedb imagedx
  dockers_lists_hold
}

dockers_options_file_has_another_name() {
  local id
  create_docker_host patch_program "$(command -v dockerd)" hostconfig.json hostconfix.json
  local service=(--network shop --label com.docker.compose.project=shop --label com.docker.compose.service=app)
  id=$(here docker create "${service[@]}" --label com.docker.compose.config-hash=1 --label netpipe.out=none nginx)
  shows '^no answer$' here docker run --rm "${service[@]}" --label com.docker.compose.hook=pre_start --volumes-from "$id" \
    nginx sh -c "$FETCH"
}

create_podman_host() {
  create_outside
  host_without_docker h1 192.0.2.1/24
  here ip route add default via 192.0.2.254
  install_podman "$@"
  start_netpipe
  here netpipe network add shop
  eventually here podman network exists shop
}

run_with_list() { here "${podman:-podman}" run --rm --network shop --label netpipe.out=none localhost/busybox sh -c "$FETCH"; }

podman_has_another_name() {
  create_podman_host
  cp "$NETPIPE_TEST_PODMAN5/podman" h1/bin/engine
  shows '^outside$' here engine run --rm --network shop localhost/busybox sh -c "$FETCH"
  podman=engine shows '^no answer$' run_with_list
}

podmans_fields_have_other_names() {
  local field
  create_podman_host
  shows '^no answer$' run_with_list
  for field in spec labels pause rootfsImageID; do
    echo "the field $field" >&2
    patch_program "$NETPIPE_TEST_PODMAN5/podman" "json:\"$field" "json:\"X${field:1}"
    shows "cannot read the container's labels" print_failure run_with_list
  done
}

podmans_database_has_another_name() {
  create_podman_host patch_program "$NETPIPE_TEST_PODMAN5/podman" db.sql db.sqx
  here podman run -d --name web --network shop --label netpipe.out=none localhost/busybox sleep 1000
  status_fails 'web.*labels'

  here podman rm -f -t 0 web
  shows '^no answer$' here podman run --rm --network shop:out=none localhost/busybox sh -c "$FETCH"
  here podman run -d --name web --network shop:out=none localhost/busybox sleep 1000
  eventually omits '^problem' print_status
}

# The containers of a pod share one link, so the list of one member cannot hold.
podmans_field_for_shared_networks_has_another_name() {
  create_podman_host patch_program "$NETPIPE_TEST_PODMAN5/podman" 'json:"netNsCtr' 'json:"XetNsCtr'
  here podman run -d --name first --network shop localhost/busybox sleep 1000
  here podman run -d --name second --network container:first --label netpipe.out=none localhost/busybox sleep 1000
  eventually status_fails 'second.*access lists'
}

a_tenant_reaches_no_network_of_a_podman_without_rules() {
  create_podman_host
  printf 'firewall_driver = "none"\n' >>h1/etc/containers/containers.conf
  here podman network create --disable-dns --interface-name backend --subnet 10.99.0.0/24 own
  here podman run -d --network own --ip 10.99.0.5 localhost/busybox sh -c 'echo db >/tmp/index.html; exec httpd -f -h /tmp'
  eventually shows '^db$' here curl -fsS -m 2 10.99.0.5
  eventually here netpipe check --host
  shows '^outside$' here podman run --rm --network shop localhost/busybox sh -c "$FETCH"
  shows '^no answer$' here podman run --rm --network shop localhost/busybox sh -c "${FETCH/203.0.113.1/10.99.0.5}"
}

"$1"
