#!/usr/bin/env bash
# A store without a retention fills up: `status` warns, existing links are still repaired, and the printed fix works.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip link set lo up
write() { head -c 40000 /dev/urandom | netpipe kv put jobs >/dev/null; }
status() { netpipe status 2>&1 || true; }

# fill PORT SERVER…
fill() {
  export NETPIPE_KV=http://127.0.0.1:$1 NETPIPE_STATE_DIR=$WORK/state$1
  start "$1.log" "${@:2}" --data-dir "data$1" --quota-backend-bytes 2000000 --listen-client-urls "$NETPIPE_KV" \
    --advertise-client-urls "$NETPIPE_KV" --listen-peer-urls "http://127.0.0.1:1$1"
  retry netpipe network add acme --bridge br0 --subnet 10.0.0.0/24
  for name in web job; do ip netns add "$name"; done
  netpipe attach netns:web net:acme
  omits full status

  for _ in {1..20}; do write; done
  until shows 'warning.*nearly full' status 2>/dev/null; do write; done
  while write; do :; done
  shows '^1$' grep -c ^problem <(status | tee report)
  shows '^problem.*is full' cat report
  fails netpipe attach netns:job net:acme

  # A new namespace changes the record, as a container's restart does.
  ip netns del web
  ip netns add web
  netpipe check --repair
  shows 10.0.0.1/24 ip -n web address
  start agent.log netpipe agent --no-dns
  local agent=$!
  retry shows full sh -c 'netpipe agent status 2>&1 || true'
  ip netns del web
  ip netns add web
  retry shows 10.0.0.1/24 ip -n web address
  # netpipe has not compacted anything by itself.
  netpipe kv get jobs --rev 2

  sh -ec "$(sed -n 's/^ *fix: \(netpipe kv compact\)/\1/p' report)"
  retry omits full netpipe status
  retry shows 10.0.0.2/24 netpipe attach netns:job net:acme
  kill "$agent"
  wait "$agent" || true
  for name in web job; do
    netpipe detach "netns:$name"
    ip netns del "$name"
  done
}

fill 2379 netpipe kv serve
# etcd measures its size at each commit.
fill 2479 "$NETPIPE_TEST_ETCD35/etcd" --backend-batch-limit 1
