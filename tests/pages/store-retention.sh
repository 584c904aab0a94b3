#!/usr/bin/env bash
# The member of `setup --member` takes ten times its quota in history, also after current keys have filled it once.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip link set lo up
url=http://127.0.0.1:2379
netpipe setup --kv $url --member -- --listen-client $url --quota-backend-bytes 400000
start member.log netpipe kv serve
retry netpipe kv put first kept

# write KEY BYTES
write() { head -c "$2" /dev/urandom | netpipe kv put "$1" >/dev/null; }

for _ in {1..100}; do write jobs 40000; done

count=0
while write "current/$((count++))" 4000; do :; done
netpipe kv del --prefix current/
# A compaction keeps the values that its own revision has deleted.
netpipe kv del jobs
remedy=$(netpipe kv status 2>&1 | grep -o 'netpipe kv compact.*' || true)
sh -c "${remedy:?}"
for _ in {1..200}; do write jobs 4000; done
shows kept netpipe kv get first
