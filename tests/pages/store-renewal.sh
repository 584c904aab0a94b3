#!/usr/bin/env bash
# A fabric on etcd names its expired certificate, and follows the renewal of the file that `fabric init` was given.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
ip address flush dev eth0
ip link set lo up
for n in 1 2; do host "h$n" "192.0.2.$n/24"; done
ip address add 192.0.2.9/24 dev switch
url=https://192.0.2.9:2379
netpipe kv certs tls --host 192.0.2.9 --days 20
start etcd.log "$NETPIPE_TEST_ETCD35/etcd" --log-level error --listen-client-urls $url --advertise-client-urls $url \
  --cert-file tls/server.crt --key-file tls/server.key --trusted-ca-file tls/ca.crt --client-cert-auth
retry on h1 netpipe fabric init --transport vxlan --kv $url --kv-cacert tls/ca.crt --kv-cert tls/client.crt --kv-key tls/client.key
retry on h2 netpipe fabric join "$(on h1 netpipe fabric token)"
for name in h1 h2; do agent "$name"; done
status() { on h2 netpipe status 2>&1 || true; }
copy=h2/state/fabric/etcd.crt
retry shows "^warning.*store at $url expires" status

netpipe kv certs tls --host 192.0.2.9 --force
retry cmp tls/client.crt $copy
retry omits certificate status

touch index
printf '%s\n' '[ca]' database=index rand_serial=yes policy=any '[any]' commonName=supplied >ca.conf
openssl req -new -key tls/client.key -subj /CN=root -out request
echo extendedKeyUsage=clientAuth >extensions
openssl ca -batch -notext -config ca.conf -name ca -md sha256 -outdir . -cert tls/ca.crt -keyfile tls/ca.key -in request \
  -extfile extensions -startdate 200101000000Z -enddate 200102000000Z -out tls/client.crt
# Otherwise h2 would at once fetch the certificate that h1 still has.
on h2 ip rule add ipproto tcp dport 7471 prohibit
cp tls/client.crt $copy
status | tee report
shows "^problem.*$copy has expired" cat report
shows "fix: .*$WORK/tls/client.crt" cat report
omits clock cat report
# h1 has not taken the file that etcd refuses.
fails cmp -s tls/client.crt h1/state/fabric/etcd.crt

netpipe kv certs tls --host 192.0.2.9 --force
retry on h2 netpipe network add after
