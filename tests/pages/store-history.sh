#!/usr/bin/env bash
# A burst of ten times its quota passes through a fabric's store, which refuses nothing and reuses its file.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
quota=1000000
for n in 1 2 3; do
  host "h$n" "192.0.2.$n/24"
  mkdir -p "h$n/etc/netpipe"
  printf '%s\n' "state-dir = '$WORK/h$n/state'" '[member]' "data-dir = '$WORK/h$n/state/fabric/member'" \
    "quota-backend-bytes = $quota" >"h$n/etc/netpipe/netpipe.toml"
done
on h1 netpipe fabric init --transport vxlan
token=$(on h1 netpipe fabric token --uses 2)
for name in h2 h3; do retry on "$name" netpipe fabric join "$token"; done
for name in h1 h2 h3; do agent "$name"; done
retry shows '^3$' on h1 sh -c 'netpipe fabric status | grep -c voter'
retry on h1 netpipe network add acme --bridge br0 --subnet 10.0.0.0/24
for name in h1 h2 h3; do
  own=$name/state/fabric
  shows "^etcd_server_quota_backend_bytes $quota" on "$name" curl -sS --noproxy '*' --cacert "$own/ca.crt" \
    --cert "$own/host.crt" --key "$own/host.key" "https://192.0.2.${name#h}:7472/metrics"
  on "$name" netpipe netns add job
done

# A rewritten key stands for the other jobs of each round.
for round in {1..25}; do
  name=h$((round % 3 + 1))
  on "$name" netpipe attach netns:job net:acme --no-probe
  for _ in 1 2 3 4; do head -c $((quota / 10)) /dev/urandom | on "$name" netpipe kv put jobs; done
  on "$name" netpipe detach netns:job
done >/dev/null

omits . on h1 netpipe kv alarm list
retry omits store-full on h1 netpipe status --json
on h1 netpipe kv status --json | tee /dev/stderr | jq -e "all(.members[]; .db_size < 5 * $quota)"
