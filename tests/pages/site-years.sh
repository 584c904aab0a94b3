#!/usr/bin/env bash
# The site of docs/site.md works years later without anybody's help.
# store-years.sh has three managers. Here, h2 has no engine, and runs the hooks' commands for namespaces.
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
import_server h1 nginx 80
host_without_docker h2 192.0.2.2/24
# `fabric add` needs systemd and an SSH server; tests/boot/ssh has those. It runs `init` and `join`.
token=$(retry block docs/site.md 'h1# netpipe fabric add --transport' '1!d; s/add (.*) h2 h3/init \1 --json/' | jq -r .token)
retry on h2 netpipe fabric join "$token"
for name in h1 h2; do start_agent "$name"; done
retry block docs/site.md 'h1# netpipe fabric add --transport' 1d
retry block docs/site.md 'h1# docker compose --env-file acme.env up' '/^h2/d'

# joins_tenant TENANT: a new namespace on h2 gets an address, and finds its own tenant's server on h1.
joins_tenant() {
  on h2 ip netns add "$1$today"
  retry on h2 netpipe attach "netns:$1$today" "net:$1"
  retry shows "^$(on h1 docker exec "$1-web-1" hostname)\$" on h2 ip netns exec "$1$today" timeout 20 busybox wget -qO- 10.0.0.2
}

# Each jump outlasts the certificates, which is harder than their renewal in time.
today=0
trap 'date -s "@$((EPOCHSECONDS - today * 86400))"' EXIT # Other tests follow in this guest.
for day in 366 800; do
  date -s "@$((EPOCHSECONDS + (day - today) * 86400))"
  today=$day
  for file in h?/data/netpipe/fabric/host.crt h1/data/netpipe/fabric/manager.crt; do
    retry openssl x509 -in "$file" -checkend $((31 * 86400))
  done

  # The new alias proves that the hooks have written to the store.
  sed -i "s/:80.*/:80 --alias day$day/" h1/compose/site/compose.yaml
  retry on h1 docker compose --env-file acme.env up -d --force-recreate
  retry shows "acme-web-1.*day$day" on h2 netpipe ls --all-hosts
  on h1 docker restart emca-web-1
  joins_tenant acme
  joins_tenant emca
  retry omits 'certificate|clock' on h1 netpipe status
done
