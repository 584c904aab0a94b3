# shellcheck shell=bash disable=SC2034,SC2154 # the variables are those of scene.bash
# The hints of `netpipe kv`, and of a host in a shared store.

start_store; netpipe kv put /perf/old 1
try netpipe kv check perf --prefix /perf/
follow 'netpipe kv del'
omits old netpipe kv get --prefix /perf/

start_store --quota-backend-bytes 1000000; fill_store
try netpipe kv status
follow 'netpipe kv compact'
retry netpipe kv put greeting hello

share_store --quota-backend-bytes 1000000; fill_store
try attach_web
status=1 follow 'netpipe status'; advice=$result; follow 'netpipe kv compact'; retry again

start_store; for _ in {1..80}; do head -c 1000000 /dev/zero | netpipe kv put jobs; done; netpipe kv compact 81 --physical
try netpipe kv status
follow 'netpipe kv defrag'
retry omits 'can free' netpipe kv status

start_store; netpipe kv member add m3 --peer-urls http://127.0.0.1:3380 --learner
try netpipe kv status
follow 'netpipe kv member remove'; again

cluster=m2=http://127.0.0.1:2380,m3=http://127.0.0.1:3380; start m3.log member 3 --initial-cluster $cluster; start_store --initial-cluster $cluster
try retry netpipe kv status
retry follow 'netpipe kv member add' -- m4 --peer-urls http://127.0.0.1:4380
start m4.log member 4 --initial-cluster $cluster,m4=http://127.0.0.1:4380 --initial-cluster-state existing; retry omits 'two members' netpipe kv status

start_store; netpipe kv put greeting hello
try member 3 --initial-cluster m2=http://127.0.0.1:2380,m3=http://127.0.0.1:3380 --initial-cluster-state existing
follow 'netpipe kv member add'; start m3.log "${typed[@]}"
retry shows hello netpipe kv get greeting --endpoints 127.0.0.1:3379

cluster=m2=http://127.0.0.1:2380,m3=http://127.0.0.1:3380,m4=http://127.0.0.1:4380; start m3.log member 3 --initial-cluster $cluster
start_store --initial-cluster $cluster; start m4.log member 4 --initial-cluster $cluster; retry netpipe kv put greeting hello --endpoints 127.0.0.1:4379; retry shows 4379 netpipe kv member list; stop; rm -r m4
try member 4 --initial-cluster $cluster --initial-cluster-state existing
retry follow 'netpipe kv member remove' "…=$STORE"; retry netpipe kv member add m4 --peer-urls http://127.0.0.1:4380; start m4.log "${typed[@]}"
retry shows hello netpipe kv get greeting --endpoints 127.0.0.1:4379

start_store
try member 3 --discovery "$STORE/"
follow 'netpipe kv discovery new'; for number in 3 4 5; do start "m$number.log" member $number --discovery "${result##*$'\n'}"; done
retry netpipe kv put greeting hello --endpoints 127.0.0.1:3379

start_store
try member 3 --discovery "$STORE/nothing"
follow 'netpipe kv discovery new'; for number in 3 4 5; do start "m$number.log" member $number --discovery "${result##*$'\n'}"; done
retry netpipe kv put greeting hello --endpoints 127.0.0.1:3379

start_store; url=$(netpipe kv discovery new --size 1); export ETCDCTL_ENDPOINTS=127.0.0.1:3379; start m3.log member 3 --discovery "$url"; retry netpipe kv put greeting hello
try member 4 --discovery "$url"
follow 'netpipe kv member add' -- m4 --peer-urls http://127.0.0.1:4380
start m4.log member 4 --initial-cluster m3=http://127.0.0.1:3380,m4=http://127.0.0.1:4380 --initial-cluster-state existing
retry shows hello netpipe kv get greeting --endpoints 127.0.0.1:4379

try netpipe kv serve --listen-client https://127.0.0.1:2379
follow 'netpipe kv certs' -- tls; start store.log "${typed[@]}" --cert-file tls/server.crt --key-file tls/server.key
retry netpipe kv put greeting hello --endpoints https://127.0.0.1:2379 --cacert tls/ca.crt

add_uplink
try netpipe kv serve --data-dir data --listen-client http://192.0.2.1:2379
follow 'netpipe kv certs' -- tls --host 192.0.2.1; start store.log "${typed[@]/http:/https:}" --cert-file tls/server.crt --key-file tls/server.key
retry on_h2 netpipe kv put greeting hello --endpoints https://192.0.2.1:2379 --cacert tls/ca.crt

start_store; netpipe kv put greeting hello; echo nonsense >saved
try netpipe kv snapshot restore saved --data-dir m3 --name m3
follow 'netpipe kv snapshot save' -- saved; again
start m3.log member 3; retry shows hello netpipe kv get greeting --endpoints 127.0.0.1:3379

start_store; netpipe kv put greeting hello; netpipe kv snapshot save saved; stop; mkdir -p etcd/member
try netpipe kv serve --data-dir etcd
follow 'netpipe kv snapshot restore' FILE=saved DIR=restored; start store.log netpipe kv serve --data-dir restored
retry shows hello netpipe kv get greeting

try netpipe setup --member -- --nonsense
follow 'netpipe kv serve --help'
prints --listen-client

start_store; netpipe kv put greeting hello; netpipe kv member add m3 --peer-urls http://127.0.0.1:3380; stop
try netpipe setup --member -- --force-new-cluster
follow_in_background 'netpipe kv serve' -- --name m2 --data-dir m2
retry shows hello netpipe kv get greeting

add_uplink; attach_web; start store.log netpipe kv serve; retry netpipe kv get greeting --endpoints "$STORE"
try netpipe fabric init --transport vxlan
stop; follow 'netpipe kv take-back'; again
start_agent; retry shows netns:web netpipe list

attach_web; start store.log netpipe kv serve; retry netpipe kv get greeting --endpoints "$STORE"
try netpipe setup --undo --all --yes
stop; follow 'netpipe kv take-back'; again
lacks web 10.0.0.5

attach_web; netpipe setup --member -- --name m2; start store.log netpipe kv serve; retry netpipe kv get greeting --endpoints "$STORE"; stop
try netpipe kv take-back
sed -i '/^\[member]/,$d' etc/netpipe/netpipe.toml; follow 'netpipe setup --kv'
shows netns:web netpipe list

start_store; attach_web --kv "$STORE"
try attach_db
follow 'netpipe setup --kv http'; again
shows 10.0.0.6 netpipe kv get --prefix /netpipe

start_store; attach_web --kv "$STORE"
try attach_db
follow 'netpipe setup --kv http'; follow 'netpipe setup --kv embedded'; stop; again
shows netns:web netpipe list

start_lan_store; netpipe setup --kv "$STORE"; on_h2 netpipe setup --kv "$STORE"; on_h2 netpipe attach netns:db br0 10.0.0.5/24
try attach_web
follow 'netpipe host del'; again

start_lan_store; netpipe setup --kv "$STORE"; on_h2 netpipe setup --kv "$STORE"; on_h2 netpipe attach netns:db br0 10.0.0.6/24
try on_h2 netpipe setup --undo --all --yes
follow 'netpipe host del'
omits h2 netpipe host list

share_store; attach_web
try netpipe host del h1
follow 'netpipe detach' -- netns:web
omits 10.0.0.5 netpipe ip list

start_store; as_machine 1 netpipe attach netns:web br0 10.0.0.5/24 --kv "$STORE"
try as_machine 2 netpipe attach netns:db br1 10.2.0.6/24 --kv "$STORE" --state-dir other
follow 'netpipe kv del'; again

start_store; as_machine 1 netpipe attach netns:web br0 10.0.0.5/24 --kv "$STORE"
try as_machine 2 netpipe attach netns:db br1 10.2.0.6/24 --kv "$STORE" --state-dir other
follow 'netpipe host del' -- --kv "$STORE" --state-dir h2 --host-name h2; again
omits 10.0.0.5 netpipe kv get --prefix /netpipe

start_lan_store; netpipe fabric init --transport vxlan --kv "$STORE"; wipe state; rm -r etc
try on_h2 netpipe fabric init --transport vxlan --kv "$STORE" --advertise 192.0.2.254
follow 'netpipe kv del'; retry again

start_lan_store; netpipe fabric init --transport vxlan --kv "$STORE"; start_agent; add_shop; netpipe fabric backup saved; netpipe fabric leave --yes
netpipe kv del --prefix /netpipe; on_h2 netpipe fabric init --transport vxlan --kv "$STORE" --advertise 192.0.2.254; wipe h2
try netpipe fabric restore saved
follow 'netpipe kv del'; retry again
retry shows '^shop ' netpipe network list

start_lan_store; netpipe fabric init --transport vxlan --kv "$STORE"
try netpipe fabric init --recover
follow 'netpipe kv status'
prints m2

start_lan_store; netpipe fabric init --transport vxlan; start_agent; on_h2 netpipe setup --kv "$STORE"
try join_h2
at=on_h2 follow 'netpipe setup --kv embedded'; retry again

start_lan_store; netpipe kv user add root:old; netpipe kv user grant-role root root; netpipe kv auth enable
NETPIPE_KV_PASSWORD=old netpipe fabric init --transport vxlan --kv "$STORE" --kv-user root; start_agent; retry join_h2
try netpipe host del h2 --force
follow 'netpipe kv user passwd' -- --user root:old --interactive=false '<<<new'; NETPIPE_KV_PASSWORD=new follow 'netpipe fabric init --kv' -- "$STORE" --kv-user root
retry add_shop

share_store; add_lan; netpipe setup --kv embedded; netpipe network del lan; netpipe attach netns:db net:lan --kv "$STORE" --state-dir other --host-name h2
try netpipe setup --kv "$STORE"
netpipe detach netns:db --kv "$STORE" --state-dir other --host-name h2; follow 'netpipe network del' -- lan
omits '^lan ' netpipe network list

start_store; netpipe kv put greeting hello; netpipe kv snapshot save saved; stop; printf nonsense | dd of=m2/log/0000000001.log bs=1 seek=40 conv=notrunc
try member 2
rm -r m2; follow 'netpipe kv snapshot restore' -- saved --data-dir m2 --name m2; start_store
shows hello netpipe kv get greeting

start_store; attach_web --kv "$STORE"; netpipe network add lan --kv "$STORE"; netpipe kv snapshot save saved; stop; rm -r m2; start_store
try netpipe list --kv "$STORE"
follow 'netpipe check' -- --kv "$STORE"
prints 'netns:web eth1: ok'

share_store; attach_web; stop
try netpipe status
start_store; follow 'netpipe kv status'
prints m2
