#!/usr/bin/env bash
# A fabric's three managers keep their store through a renewal in time, and through two after all certificates have expired.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
for n in 1 2 3; do host "h$n" "192.0.2.$n/24"; done

# libfaketime gives netpipe the time in the file `clock`.
echo +0d >clock
mkdir bin
cat >bin/netpipe <<WRAPPER
#!/bin/sh
export FAKETIME_TIMESTAMP_FILE=$WORK/clock FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
LD_PRELOAD='$(faketime -m now printenv LD_PRELOAD)' exec $(command -v netpipe) "\$@"
WRAPPER
chmod +x bin/netpipe
PATH=$WORK/bin:$PATH

on h1 netpipe fabric init --transport vxlan
token=$(on h1 netpipe fabric token --uses 2)
for name in h2 h3; do retry on "$name" netpipe fabric join "$token"; done
for name in h1 h2 h3; do agent "$name"; done
retry shows '^3$' on h1 sh -c 'netpipe fabric status | grep -c voter'
retry on h1 netpipe network add acme --bridge br0 --subnet 10.0.0.0/24

for day in 50 366 800; do
  echo "+${day}d" >next
  mv next clock
  for file in h{1,2,3}/state/fabric/{host,manager}.crt; do
    retry openssl x509 -in "$file" -checkend $(((day + 60) * 86400)) >/dev/null
  done
  for name in h1 h2 h3; do
    on "$name" ip netns add "day$day"
    retry on "$name" netpipe attach "netns:day$day" net:acme
  done
  retry omits 'certificate|clock' on h1 netpipe status
done
