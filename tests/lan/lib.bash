# shellcheck shell=bash
# The functions of the scenes in this directory, which put containers into a LAN that somebody else runs.
# The argument of a scene is the name of one of its functions.
# The scene's own network namespace is the router. It has 192.0.2.1 on the bridge `switch`, and the internet on `lo`.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "${BASH_SOURCE[0]}")/../pages/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"

ROUTER=192.0.2.1
INTERNET=203.0.113.1
INTERNET6=2001:db8:ffff::1
export ROUTER INTERNET INTERNET6
export PODMAN_IGNORE_CGROUPSV1_WARNING=yes

report_failure() {
  local status=$?
  ((status != 0)) || return 0
  tail -v -n 15 "$WORK"/*-agent.log "$WORK/leases" 2>/dev/null || true
  exit "$status"
}
trap 'report_failure >&2' EXIT
trap 'says_why $? "$LINENO (called from ${BASH_LINENO[*]})" "$BASH_COMMAND"' ERR

# start_router: serves DHCP, DNS for the domain `lan`, and an IPv6 prefix, which it advertises at least every 4 seconds.
# Like Kea, it hands out addresses in turn. By default, dnsmasq derives them from the client, which hides a lost lease.
start_router() {
  ip link set switch address 02:00:00:00:00:01
  ip address add "$ROUTER/24" dev switch
  ip address add 2001:db8:1::1/64 dev switch nodad
  ip address add "$INTERNET/32" dev lo
  ip address add "$INTERNET6/128" dev lo
  busybox sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
  start router.log dnsmasq --keep-in-foreground --conf-file=/dev/null --user=root --pid-file= --log-facility=- \
    --no-resolv --no-hosts --domain=lan --local=/#/ --host-record=nas.lan,192.0.2.9 --host-record="outside.test,$INTERNET" \
    --dhcp-range=192.0.2.100,192.0.2.250,1h --dhcp-sequential-ip --dhcp-authoritative --no-ping --dhcp-leasefile="$WORK/leases" \
    --enable-ra --dhcp-range=2001:db8:1::,ra-only --ra-param=switch,4,1800
  retry grep -q 'DHCP, IP range' router.log >/dev/null
}

# admit_guest: another machine takes the next address. dnsmasq continues after the highest lease, so without a guest,
# a client that has released the last address would get it again.
# shellcheck disable=SC2016 # the inner shell expands it
admit_guest() {
  unshare --net sh -ec 'ip link add eth0 up type veth peer "guest$1" netns "$0"
    nsenter --net="/proc/$0/ns/net" ip link set "guest$1" master switch up
    busybox udhcpc -i eth0 -f -q -n -t 30 -T 1 -s /bin/true' $$ $((++guests)) &>>guests.log
}
guests=0

# find_lease ADDRESS: prints the MAC and the host name that the router has for this address, or fails.
find_lease() { awk -v address="$1" '$3 == address { print $2, $4; found = 1 } END { exit !found }' "$WORK/leases"; }

# await_silence ADDRESS…: waits until no interface has these addresses. By then, each has sent its release, if it sends one.
await_silence() { retry are_silent "$@" >/dev/null; }
are_silent() { [[ $(xargs -P 0 -n 1 busybox ping -c 1 -W 1 <<<"$*") != *'bytes from'* ]]; }

# join_lan HOST: does the work of the host's network manager.
join_lan() {
  printf 'nameserver %s\nsearch lan\n' "$ROUTER" >"$1/etc/resolv.conf"
  on "$1" ip route add default via "$ROUTER"
}

# set_up_netpipe HOST
set_up_netpipe() {
  on "$1" netpipe setup >/dev/null
  start_agent "$1"
}

# add_docker HOST: starts Docker, with an image `idle` that waits.
add_docker() {
  start_docker "$1"
  on "$1" docker import -c 'CMD ["sleep", "1000000"]' -c 'STOPSIGNAL KILL' "$WORK/image.tar" idle >/dev/null
}

# add_podman HOST: installs the Podman of the directory NETPIPE_TEST_PODMAN5, with netpipe as a plugin and the image `idle`.
add_podman() {
  mkdir -p "$1/etc/containers"
  ln -s "$NETPIPE_TEST_PODMAN5"/{podman,netavark} "$1/bin"
  echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$1/etc/containers/policy.json"
  cat >"$1/etc/containers/storage.conf" <<CONF
[storage]
driver = "vfs"
graphroot = "$WORK/$1/data/podman"
runroot = "/run/containers/storage"
CONF
  cat >"$1/etc/containers/containers.conf" <<CONF
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"] # these need no CAP_SYS_RESOURCE
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["$NETPIPE_TEST_PODMAN5/conmon"]
events_logger = "file"
helper_binaries_dir = ["$NETPIPE_TEST_PODMAN5"]
lock_type = "file" # the hosts share /dev/shm
runtime = "runc"
[network]
network_backend = "netavark"
CONF
  on "$1" sh -ec 'mkdir -p /usr/local/libexec/netavark; ln -sf /usr/local/bin/netpipe /usr/local/libexec/netavark'
  on "$1" podman import -q -c 'CMD ["sleep", "1000000"]' -c 'STOPSIGNAL 9' "$WORK/image.tar" idle >/dev/null
}

# The next functions run on a host, and take the ID of a process in a container.

# list_addresses PID -4|-6: prints the container's addresses, except those that Docker's bridge gives it.
list_addresses() {
  nsenter --net --target "$1" ip -o "$2" address show scope global -tentative |
    awk '$4 !~ /^172\./ { sub("/.*", "", $4); all = all separator $4; separator = " " } END { print all }'
}

# resolve PID NAME: prints the IPv4 address that a program in the container gets from its C library, or fails.
resolve() {
  nsenter --net --mount --target "$1" env RES_OPTIONS='timeout:1 attempts:1' \
    /bin/busybox traceroute -4 -n -m 1 -q 1 -w 1 "$2" 2>&1 | grep -oP '^traceroute to \S+ \(\K[\d.]+'
}
export -f list_addresses resolve
