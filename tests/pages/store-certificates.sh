#!/usr/bin/env bash
# `status` names each certificate of the store that expires within 30 days.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip link set lo up
status() { netpipe status "$@" 2>&1 || true; }
url=https://127.0.0.1:2379
client=(--kv "$url" --kv-cacert tls/ca.crt --kv-cert tls/client.crt --kv-key tls/client.key)
netpipe kv certs tls --host 127.0.0.1 --days 29
netpipe setup "${client[@]}" --member -- --listen-client $url --listen-peer https://127.0.0.1:2380 \
  --cert-file tls/server.crt --key-file tls/server.key --trusted-ca-file tls/ca.crt --client-cert-auth \
  --peer-cert-file tls/peer.crt --peer-key-file tls/peer.key --peer-trusted-ca-file tls/ca.crt
start member.log netpipe kv serve
retry netpipe kv get any
shows '^warning.*tls/client.crt expires in 29 days.*tls/peer.crt.*tls/server.crt' status
# Another host does not have the member's files.
retry shows "^warning.*store at $url expires in 29 days" status --state-dir other --host-name other "${client[@]}"

netpipe kv certs tls --host 127.0.0.1 --days 31 --force
retry omits certificate status
openssl x509 -in tls/ca.crt -signkey tls/ca.key -days 5 -out short-ca.crt
shows '^warning.*short-ca.crt expires in 5 days' status --kv-cacert short-ca.crt

netpipe kv certs strange --host 127.0.0.1
fails netpipe ls --kv-cacert strange/ca.crt 2>said
shows '^hint: another CA.*--kv-cacert' cat said
omits 'start it' cat said
