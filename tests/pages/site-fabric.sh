#!/usr/bin/env bash
# The alternative to docs/site.md: a fabric carries VLAN tenants with one subnet, over GRE.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
# With a third host, the store would have three voters, which an emulated machine is too slow for.
for n in 1 2; do host "h$n" "192.0.2.$n/24"; done

token=$(retry on h1 netpipe fabric init --transport gre --json | jq -r .token)
agent h1
retry shows 'fabric over gre' on h2 netpipe fabric join "$token"
agent h2
retry block docs/site.md 'h1# netpipe network add acme' 's/add (\w+)(.*) --port-security/add \1 --tenant \1\2/'

for n in 1 2; do
  for tenant in acme emca; do
    on "h$n" sh -ec "netpipe netns add $tenant; mkdir /run/$tenant; yes $tenant-h$n | head -n 30000 >/run/$tenant/index.html
      ip netns exec $tenant busybox httpd -h /run/$tenant"
    retry on "h$n" netpipe attach "netns:$tenant" "net:$tenant" "10.0.0.1$n/24"
  done
done
shows ' 20 PVID' on h2 bridge vlan
for tenant in acme emca; do
  retry shows "^ *30000 $tenant-h2\$" on h1 ip netns exec "$tenant" sh -c 'timeout 30 busybox wget -qO- 10.0.0.12 | uniq -c'
  retry shows '10\.0\.0\.12' on h1 ip netns exec "$tenant" busybox nslookup -type=a "$tenant.netpipe.internal" 10.0.0.1
done
