#!/usr/bin/env bash
# The site of docs/site.md, with a fabric as its store, works years later without anybody's help.
[[ ${NETPIPE_TEST_GUEST-} == "$(</proc/sys/kernel/random/boot_id)" ]] || {
  echo "${0##*/} sets the clock, so it runs only in scripts/vm" >&2
  exit 2
}
SITE_STORE=fabric RETRY_SECONDS=400
# shellcheck source=tests/pages/site.sh
. "$(dirname "$0")/site.sh"
today=0
set_day() {
  date -s "@$((EPOCHSECONDS + ($1 - today) * 86400))"
  today=$1
}

# Each jump outlasts the certificates, which is harder than their renewal in time.
for day in 366 800; do
  say "Day $day"
  set_day "$day"
  for file in h?/data/netpipe/fabric/{host,manager}.crt; do
    retry openssl x509 -in "$file" -checkend $((31 * 86400)) >/dev/null
  done

  say "Hooks, restarts and new containers work"
  retry on h1 netpipe ip list >/dev/null
  answered compose_with_log h1 up -d --force-recreate netpipe
  on h2 docker compose restart acme
  on h3 docker compose up -d --scale emca=2 emca
  retry prints emca-h1 on h3 docker exec site-emca-2 timeout 10 wget -qO- 10.0.0.1
  on h3 docker rm -f site-emca-2
  retry prints acme-h2 inside h1 acme 'timeout 10 wget -qO- 10.0.0.2'
  retry omits 'certificate|clock' on h1 netpipe status
done
