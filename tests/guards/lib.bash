# shellcheck shell=bash
# The functions of the scenes in this directory, which test what netpipe leaves to a container, and that its guards fail
# closed. The argument of a scene is the name of one of its functions.
# shellcheck source=tests/hooks/lib.bash
. "$(dirname "${BASH_SOURCE[0]}")/../hooks/lib.bash"

# The scene's own namespace is the hosts' router, and the outside. HTTP says `outside` at each of its addresses.
create_outside() {
  ip address add 192.0.2.254/24 dev switch
  ip address add 203.0.113.1/32 dev lo
  mkdir outside
  echo outside >outside/index.html
  start outside.log busybox httpd -f -h outside
}

# create_connected_host: a host with a default route and Docker, on which netpipe is set up and its agent runs.
create_connected_host() {
  create_bare_host
  here ip route add default via 192.0.2.254
  start_netpipe
}

start_netpipe() {
  here netpipe setup >/dev/null
  start_agent "$machine"
}

# install_podman [COMMAND…]: the command runs before Podman's first start.
# shellcheck disable=SC2120 # some scenes pass one
install_podman() {
  mkdir -p h1/etc/containers
  ln -s "$NETPIPE_TEST_PODMAN5/podman" h1/bin
  export PODMAN_IGNORE_CGROUPSV1_WARNING=1
  printf '[storage]\ndriver = "vfs"\ngraphroot = "/var/lib/containers"\nrunroot = "/run/containers"\n' >h1/etc/containers/storage.conf
  echo '{"default": [{"type": "insecureAcceptAnything"}]}' >h1/etc/containers/policy.json
  cat >h1/etc/containers/containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["$NETPIPE_TEST_PODMAN5/conmon"]
events_logger = "file"
helper_binaries_dir = ["$NETPIPE_TEST_PODMAN5"]
lock_type = "file"
runtime = "runc"
[network]
network_backend = "netavark"
END
  "$@"
  here mkdir -p /usr/local/libexec/netavark /run/podman
  here ln -s /usr/local/bin/netpipe /usr/local/libexec/netavark
  here podman import -q "$WORK/image.tar" localhost/busybox
  daemon h1 podman podman system service --time 0
  eventually here curl -fsS --unix-socket /run/podman/podman.sock http://engine/_ping
}

# add_network NAME [OPTION…]: registers a tenant network, and waits until Docker has it.
add_network() {
  here netpipe network add "$@"
  eventually here ask_docker "networks/$1"
}

# serve NAME [OPTION…]: starts a container that answers HTTP with its name.
serve() {
  here docker run -d --name "$1" "${@:2}" nginx sh -c "echo $1 >/tmp/index.html; exec httpd -f -h /tmp" >/dev/null
}

# says CONTAINER PLACE TEXT: claims that the container gets this text from that HTTP server.
says() { shows "^$3\$" here docker exec "$1" timeout 2 wget -qO- "http://$2/"; }

# is_kept_from CONTAINER PLACE: claims that the container runs, and gets no answer from that HTTP server.
is_kept_from() { shows '^no answer$' here docker exec "$1" sh -c "timeout 2 wget -qO- http://$2/ || echo no answer"; }

address_of() { here ask_docker "containers/$1/json" | jq -er '[.NetworkSettings.Networks[].IPAddress][0]'; }

# find_interface CONTAINER: prints the name of the container's only veth.
find_interface() { inside "$1" ip -j link show type veth | jq -er '.[].ifname // empty'; }

# find_host_end CONTAINER: prints the name of that veth's peer, which is on the host.
find_host_end() {
  local index
  index=$(inside "$1" ip -j link show type veth | jq -e '.[].link_index // empty')
  here ip -j link | jq -er ".[] | select(.ifindex == $index).ifname"
}

# await_repairs CONTAINER…: waits until the agent has seen all earlier changes. The containers have one interface each,
# and lack NET_ADMIN, so the agent repairs them. The pass that makes the first repair may have begun before an earlier
# change, but the next pass has not. The two differ, because the agent slows down after 10 equal repairs.
await_repairs() {
  local name
  for name; do inside "$name" ip -4 address flush scope global; done
  for name; do eventually shows ' inet ' inside "$name" ip -4 address show scope global; done
  for name; do inside "$name" ip link set "$(find_interface "$name")" down; done
  for name; do eventually shows ' inet ' inside "$name" ip -4 address show scope global up; done
}
