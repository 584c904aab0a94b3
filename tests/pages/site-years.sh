#!/usr/bin/env bash
# The site of docs/site.md, with a fabric as its store, works years later without anybody's help.
# Only the emulated machine has both a fabric's kernel features and its own clock. It is too slow for three managers,
# which store-years.sh has, and for two engines, so h2 runs the hooks' commands for namespaces.
[[ ${NETPIPE_TEST_GUEST-} == "$(</proc/sys/kernel/random/boot_id)" ]] || {
  echo "${0##*/} sets the clock, so it runs only in scripts/vm" >&2
  exit 2
}
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"
RETRY_SECONDS=300

host h1 192.0.2.1/24
host_without_docker h2 192.0.2.2/24
block docs/site.md 'h1# cp h1.env' 3d
sed -i 's/ --remote ..PEER2.//' h1/compose/site/compose.yaml
# `fabric add` needs systemd and an SSH server; tests/boot/ssh has those. It runs `init` and `join`.
token=$(retry block docs/site.md 'h1# netpipe fabric add' 's/add h2 h3/init --transport vxlan --json/' | jq -r .token)
retry on h2 netpipe fabric join "$token"
for name in h1 h2; do start_agent "$name"; done
retry block docs/site.md 'h1# netpipe network add acme'

retry block docs/site.md 'h1# docker compose up' '1!d'
tunnel=$(grep -o 'netpipe tunnel add.*' h1/compose/site/compose.yaml)
retry on h2 sh -c ". ./.env; $tunnel"

# joins_tenant TENANT: a new namespace on h2 gets an address, and finds its own tenant's server on h1.
joins_tenant() {
  on h2 ip netns add "$1$today"
  retry on h2 netpipe attach "netns:$1$today" "net:$1"
  retry shows "^$1-h1\$" on h2 ip netns exec "$1$today" timeout 20 busybox wget -qO- 10.0.0.1
}

# Each jump outlasts the certificates, which is harder than their renewal in time.
today=0
for day in 366 800; do
  date -s "@$((EPOCHSECONDS + (day - today) * 86400))"
  today=$day
  for file in h?/data/netpipe/fabric/host.crt h1/data/netpipe/fabric/manager.crt; do
    retry openssl x509 -in "$file" -checkend $((31 * 86400))
  done

  # The new alias proves that the hooks have written to the store.
  sed -i "s/net:acme --alias .*/net:acme --alias day$day/" h1/compose/site/compose.yaml
  retry on h1 docker compose up -d --force-recreate --no-deps acme netpipe
  retry shows "site-acme-1.*day$day" on h2 netpipe ls --all-hosts
  on h1 docker restart site-emca-1
  joins_tenant acme
  joins_tenant emca
  retry omits 'certificate|clock' on h1 netpipe status
done
