# shellcheck shell=bash disable=SC2034,SC2154 # the variables are those of scene.bash
# The hints for a fabric that is damaged, restored or moved.

add_uplink; if unshare --net ip link add wg0 type wireguard; then exit; fi
try netpipe fabric init
follow 'netpipe fabric init --transport'
start_agent; retry join_h2

add_uplink; token=$(netpipe fabric init --transport vxlan | grep -o 'npf1-\S*')
try on_h2 netpipe fabric join "$token"
follow_in_background 'netpipe agent'; retry again

start_fabric; token=$(netpipe fabric token); netpipe fabric leave --yes; netpipe fabric init --transport vxlan; retry netpipe fabric token
try on_h2 netpipe fabric join "$token"
follow 'netpipe fabric token'; retry on_h2 netpipe fabric join "$(grep -o 'npf1-\S*' <<<"$result")"

start_fabric; on_h2 netpipe --host-name old attach netns:db br0 10.0.0.6/24
try join_h2
at=on_h2 follow 'netpipe host del'; retry again

start_fabric; netpipe fabric backup saved
try netpipe fabric restore saved
follow 'netpipe fabric status'; prints h1
follow 'netpipe fabric token'; retry on_h2 netpipe fabric join "$(grep -o 'npf1-\S*' <<<"$result")"

start_fabric; attach_web; netpipe export >site.yaml; netpipe detach netns:web
try netpipe fabric restore site.yaml
follow 'netpipe apply' FILE=site.yaml -- --name site
has web 10.0.0.5/24

start_fabric; add_shop; netpipe fabric backup saved; netpipe network del shop; netpipe fabric leave --yes; netpipe fabric init --transport vxlan
try netpipe fabric restore saved
follow 'netpipe fabric leave' -- --yes; again
retry shows '^shop ' netpipe network list

start_fabric; retry join_h2; netpipe fabric backup saved; stop; rm -r state
try netpipe fabric restore saved
start_agent; retry follow 'netpipe host del' HOST=h2
omits '^ *h2 ' list_fabric

start_fabric; retry sh -c 'ls state/backups/*.backup'; stop; find state/fabric -mindepth 1 -maxdepth 1 -type d -exec rm -r {} +; start_agent
try netpipe status
follow 'netpipe fabric restore'
retry netpipe network add acme

start_fabric; retry join_h2; ip link set eth0 down
try on_h2 netpipe network add shop
at=on_h2 status=1 follow 'netpipe fabric status'
prints 'a manager is unreachable'

start_fabric; retry join_h2
try netpipe fabric status
at=on_h2 status=1 follow 'netpipe status'; prints 'no agent'
start h2.log on_h2 netpipe agent; retry again

start_fabric
try netpipe fabric status
follow 'netpipe fabric backup' FILE=saved
omits 'no usable backup' list_fabric

add_uplink; mkdir state; touch state/backups; netpipe fabric init --transport vxlan; start_agent; await_finding 'daily backup fails'
try netpipe status
follow 'netpipe fabric backup' FILE=saved
test -s saved

start_pair; tc qdisc add dev eth0 root tbf rate 1gbit burst 1400 latency 50ms; await_finding 'init --mtu'
try netpipe fabric status
follow 'netpipe fabric init --mtu'; retry again

start_fabric; retry join_h2; killed_at 1 on_h2 netpipe fabric leave --yes; ip link set eth0 down
try on_h2 netpipe fabric leave --yes
at=on_h2 follow 'netpipe fabric leave --force' -- --yes
shows 'not in a fabric' on_h2 sh -c 'netpipe fabric token 2>&1 || true'

start_fabric; retry join_h2; killed_at 1 netpipe host del h2 --force
try netpipe fabric status
follow 'netpipe host del'
omits '^ *h2 ' list_fabric

start_fabric; retry join_h2; add_shop; on_h2 netpipe attach netns:db net:shop --in none
try netpipe denied
at=on_h2 follow 'netpipe denied'
prints 'nothing was denied in the last'

start_fabric; retry join_h2; add_shop; on_h2 netpipe attach netns:db net:shop
try netpipe network add shop --in none
status=1 follow 'netpipe fabric status'
prints 'h2.*agent'

add_uplink; netpipe fabric init --transport vxlan; ip netns del "$(ip netns list | grep -o '^netpipe.fabric[^ ]*')"
try netpipe fabric status
retry follow 'netpipe check --repair'
omits 'hub differs' list_fabric

start_fabric; add_lan; on_h2 netpipe network add lan --bridge br1 --subnet 10.3.0.0/24
try join_h2
at=on_h2 follow 'netpipe network list'; prints 10.3.0.0/24
at=on_h2 follow 'netpipe ip list'; on_h2 netpipe network del lan; retry again

start_fabric; add_shop; netpipe attach netns:web net:shop --service api
on_h2 netpipe network add shop --tenant shop --subnet 10.1.0.0/24; on_h2 netpipe ip reserve shop 10.1.0.254; on_h2 netpipe attach netns:db net:shop 10.1.0.9/24 --service api; on_h2 netpipe ip release shop 10.1.0.254
try join_h2
on_h2 netpipe detach netns:db; at=on_h2 follow 'netpipe gc'; retry again

start_pair; netpipe bridge add br0 --address 10.0.0.1/24; attach_web --gateway 10.0.0.1; on_h2 netpipe bridge add br1 --address 10.9.0.1/24; on_h2 netpipe attach netns:db br1 10.9.0.6/24 --gateway 10.9.0.1
netpipe direct-route add 10.9.0.0/24 via 192.0.2.254; on_h2 busybox sysctl -qw net.ipv4.ip_forward=1
try netpipe trace netns:web 10.9.0.6
at=on_h2 follow 'netpipe direct-route add'
reaches web 10.9.0.6

start_pair; netpipe fabric backup saved; netpipe host del h2 --force; retry shows 'removed from the fabric' on_h2 sh -c 'netpipe fabric status 2>&1 || true'
try on_h2 netpipe fabric restore saved
at=on_h2 follow 'netpipe fabric leave' -- --yes; netpipe fabric leave --yes; again

start_pair; on_h2 nft 'add table ip own; add chain ip own in { type filter hook input priority -10; }; add rule ip own in udp dport 4789 drop'; retry shows 'netpipe status' list_fabric
try netpipe fabric status
at=on_h2 status=1 follow 'netpipe status'
prints 4789

start_pair; add_tunnel; on_h2 netpipe tunnel add vxlan vx1 --vni 1 --remote 192.0.2.1 --bridge br0; attach_web; on_h2 netpipe attach netns:db br1 10.0.0.6/24
try netpipe trace netns:web 10.0.0.6
at=on_h2 follow 'netpipe attach'
reaches web 10.0.0.6
