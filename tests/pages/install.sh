#!/usr/bin/env bash
# The blocks that install and remove netpipe, on a machine that boots. The release files are in /release.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
cd /release
sha256sum -- * >"$WORK/SHA256SUMS"
mv "$WORK/SHA256SUMS" .
images docker

is_installed() {
  systemctl is-active netpipe-agent
  netpipe network add shop
  retry docker network inspect shop >/dev/null
  shows ' eth0 ' docker run --rm --network shop busybox ip -o -4 address
}

block docs/install.md 'sha256sum --check'
is_installed

# The image has the programs where the Dockerfile puts them.
mkdir -p "$WORK/image/bin"
cp /usr/local/bin/netpipe{,-member} /usr/bin/busybox "$WORK/image/bin"
ln -s busybox "$WORK/image/bin/cp"
ln -s netpipe "$WORK/image/bin/netpipe-runc"
tar -C "$WORK/image" -c . | docker import - netpipe

terminal 'y\n' block docs/install.md 'netpipe setup --undo --all'
omits netpipe find /usr/local /etc /var/lib -path /var/lib/docker -prune -o -name '*netpipe*' -print
fails docker network inspect shop

block docs/install.md 'docker run --rm -v /usr/local/bin:/host'
is_installed
netpipe setup --undo --all --yes
rm -f /usr/local/bin/netpipe{,-member,-runc}
hash -r

block docs/install.md 'apt install'
is_installed
shows '^/usr/bin/netpipe$' command -v netpipe
