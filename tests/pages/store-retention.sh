#!/usr/bin/env bash
# The member of `setup --member` takes ten times its quota in history.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip link set lo up
url=http://127.0.0.1:2379
netpipe setup --kv $url --member -- --listen-client $url --quota-backend-bytes 400000
start member.log netpipe kv serve
retry netpipe kv put first kept
for _ in {1..100}; do head -c 40000 /dev/urandom | netpipe kv put jobs >/dev/null; done
shows kept netpipe kv get first
