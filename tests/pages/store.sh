#!/usr/bin/env bash
# The blocks for a shared store, on a machine that boots. One etcd listens at the addresses of all three members.
# shellcheck source=tests/pages/lib.bash disable=SC2016
. "$(dirname "$0")/lib.bash"

host h2 10.0.0.9/24
for number in 1 2 3 5; do ip address add "10.0.0.$number/24" dev switch; done
tls=/etc/netpipe/tls
mkdir -p /etc/netpipe
netpipe kv certs $tls --host 10.0.0.1 --host 10.0.0.2 --host 10.0.0.3
urls=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
start etcd.out etcd --listen-client-urls $urls --advertise-client-urls $urls \
  --cert-file $tls/server.crt --key-file $tls/server.key
retry etcdctl --endpoints $urls --cacert $tls/ca.crt put greeting hello

NETPIPE_KV_CACERT=$tls/ca.crt block docs/cluster.md 'netpipe setup --kv'
retry shows hello netpipe kv get greeting
on h2 netpipe setup --kv $urls --kv-cacert $tls/ca.crt
retry shows hello on h2 netpipe kv get greeting

cp $tls/{ca.crt,client.crt,client.key} .
start proxy.log netpipe kv proxy --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key
retry shows hello etcdctl --endpoints 127.0.0.1:23790 get greeting

# The units and the path of the Debian package.
cp "$ROOT"/crates/host/src/setup/netpipe-backup.* /etc/systemd/system
ln -s /usr/local/bin/netpipe /usr/bin
block docs/cluster.md 'systemctl enable --now netpipe-backup.timer'
systemctl is-active netpipe-backup.timer
systemctl start "$(systemctl show -P Triggers netpipe-backup.timer)"
shows . ls /var/backups/netpipe

echo shop >index.html
program shop-server 'exec busybox httpd -f -p "$2"'
program backup 'echo "backup $*"'
start database.log netpipe service register database 10.0.0.5:5432 -- sleep infinity
start shop.log block docs/coordination.md 'netpipe service register shop' '1!d'
retry shows '^shop$' block docs/coordination.md 'netpipe service register shop' '2!d'
retry shows '^backup --from 10.0.0.5:5432$' block docs/coordination.md 'netpipe service register shop' 1,2d

images docker
image shop 'httpd -f -p 81'
netpipe network add lan --subnet 10.1.0.0/24 --bridge br0
block docs/coordination.md 'docker run -d --device netpipe/net=lan'
retry shows '^10\.1\.0\.[0-9]+:81$' netpipe service resolve admin

for number in 1 2; do start "meet$number.log" netpipe kv barrier meet start 3; done
netpipe kv barrier meet start 3
netpipe kv barrier close deploy
fails timeout 1 netpipe kv barrier wait deploy
start barrier.log netpipe kv barrier wait deploy
waiter=$!
netpipe kv barrier open deploy
wait "$waiter"

start lock.log block docs/coordination.md 'netpipe kv lock'
retry shows '^backup --all$' cat lock.log
retry shows "^$HOSTNAME\$" netpipe kv get gateway --prefix

# This proxy logs its configuration at its start and at each SIGHUP.
program proxy 'trap "cat $2" HUP; cat "$2"; echo; while sleep 0.2; do :; done'
systemd-run -q -u proxy -p "ExecReload=touch $WORK/reloaded" sleep infinity
netpipe kv put config/proxy first
start render.log netpipe kv watch config/proxy --render /etc/proxy.conf --signal HUP -- proxy --file /etc/proxy.conf
start reload.log netpipe kv watch config/ --prefix -- systemctl reload proxy
retry shows '^first$' cat render.log
retry sh -c 'netpipe kv put config/proxy second && test -e reloaded'
retry shows second cat render.log

# jq writes to a file only when its buffer is full.
follow_hosts() {
  netpipe host list
  netpipe events --json | jq 'select(.event == "host-left")'
}
export -f follow_hosts
start hosts.log terminal '' follow_hosts
retry shows "$HOSTNAME" cat hosts.log
retry sh -c 'ss -xpH state established | grep "pid=$(pgrep -xf "netpipe events --json"),"'
start h2.log on h2 sh -c 'echo $$ >agent.pid; exec netpipe agent'
retry sh -c 'netpipe host list --json | jq -e "any(.host == \"h2\" and .agent)"'
kill "$(<agent.pid)"
retry shows host-left sh -c 'grep -v select hosts.log'
