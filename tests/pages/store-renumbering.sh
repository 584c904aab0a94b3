#!/usr/bin/env bash
# A member of `setup --member` gets another address, as docs/reference-store.md says.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
addresses=([1]=192.0.2.1 192.0.2.2 192.0.2.3)

create_certificates() { netpipe kv certs tls "${addresses[@]/#/--host=}" "$@"; }

# start_member N
start_member() {
  local n clients='' peers=''
  for n in 1 2 3; do
    clients+=",https://${addresses[n]}:2379"
    peers+=",h$n=https://${addresses[n]}:2380"
  done
  retry on "h$1" netpipe setup --kv "${clients#,}" --kv-cacert tls/ca.crt --kv-cert tls/client.crt --kv-key tls/client.key \
    --member -- --name "h$1" --initial-cluster "${peers#,}" \
    --listen-client "https://${addresses[$1]}:2379" --listen-peer "https://${addresses[$1]}:2380" \
    --cert-file tls/server.crt --key-file tls/server.key --peer-cert-file tls/peer.crt --peer-key-file tls/peer.key \
    --{,peer-}trusted-ca-file=tls/ca.crt --{,peer-}client-cert-auth

  # Under systemd, `setup` restarts the member.
  [[ ! -e h$1/member.pid ]] || stop_member "$1"
  start "member$1.log" on "h$1" sh -c "echo \$\$ >h$1/member.pid; exec netpipe kv serve"
}

stop_member() {
  kill "$(<"h$1/member.pid")"
  retry test ! -e "/proc/$(<"h$1/member.pid")"
}

create_certificates
for n in 1 2 3; do
  host "h$n" "${addresses[n]}/24"
  start_member "$n"
done
retry on h2 netpipe network add acme --bridge br0 --subnet 10.0.0.0/24

addresses[2]=192.0.2.4
member=$(retry on h1 netpipe kv member list | awk -F , '/ h2,/ {print $1}')
retry on h1 netpipe kv member update "$member" --peer-urls https://192.0.2.4:2380
create_certificates --force
on h2 sh -ec 'ip address del 192.0.2.2/24 dev eth0; ip address add 192.0.2.4/24 dev eth0'
for n in 1 2 3; do start_member "$n"; done
retry on h1 netpipe kv endpoint health

# Without h3, a change needs the renumbered member.
stop_member 3
retry on h2 netpipe network add emca --bridge br1 --subnet 10.1.0.0/24
retry shows acme on h2 netpipe network list
