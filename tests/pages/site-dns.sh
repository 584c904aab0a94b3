#!/usr/bin/env bash
# The DNS of docs/site.md, which site.sh leaves out under the light kernel. Here, one host has all containers, and
# each tenant has a bridge in place of its VLAN.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"
host h1 192.0.2.1/24
on h1 netpipe setup
start_agent h1
block docs/site.md 'h1# netpipe network add acme' 's/br0 --vlan /br/'
on h1 docker compose --env-file h3.env up -d acme emca
on h1 netpipe attach site-acme-1 net:acme --alias web-h3
on h1 netpipe attach site-emca-1 net:emca 10.0.0.99/24 --alias web-h3

shows '^acme-h3$' block docs/site.md 'h1# docker network create'
# shellcheck disable=SC2016 # for the shell in the container
answers=$(on h1 docker run --rm --network acme busybox sh -c 'for name in web-h3 acme site-acme-1 emca site-emca-1; do
  nslookup -type=a $name.netpipe.internal | grep -Eo "10\.0\.0\.[0-9]+|NXDOMAIN"; done')
shows '^(10.0.0.1 ){3}NXDOMAIN NXDOMAIN$' xargs <<<"$answers"
on h1 docker compose --env-file h3.env down
