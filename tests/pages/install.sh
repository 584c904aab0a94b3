#!/usr/bin/env bash
# The blocks that install and remove netpipe, on a machine that boots. The release files are in /release.
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
cd /release
ln -s "$ROOT/scripts" .
scripts/installer . >install.sh
images docker

is_installed() {
  systemctl is-active netpipe-agent
  netpipe network add shop
  retry docker network inspect shop >/dev/null
  shows ' eth0 ' docker run --rm --network shop busybox ip -o -4 address
}

agent_pid() { systemctl show -P MainPID netpipe-agent; }
programs() { find /usr/{,local/}{bin,lib} /var/tmp -maxdepth 2 -name '*netpipe*' ! -name 'systemd-*' -printf '%p %s\n' | sort; }

# is_undone REASON COMMAND…: claims that an upgrade fails and says so, and that the earlier programs go on working.
is_undone() {
  local before
  before=$(programs)
  fails "${@:2}" &>"$WORK/said"
  shows "$1" cat "$WORK/said"
  shows 'its earlier programs' cat "$WORK/said"
  diff <(echo "$before") <(programs)
  cmp "/proc/$(agent_pid)/exe" "$(command -v netpipe)"
  retry shows ' eth0 ' docker run --rm --network shop busybox ip -o -4 address
}

mount -t tmpfs -o mode=755 programs /mnt
cp -a /usr/local/bin/. /mnt
mount --bind /mnt /usr/local/bin
block docs/install.md 'sh install.sh'
is_installed

# One more byte makes a later release.
mkdir later
cp /usr/local/bin/netpipe{,-member} later
echo | tee -a later/*
fault=/run/systemd/system/netpipe-agent.service.d/fault.conf
printf '[Service]\nExecStartPre=+sh -c "! cmp -s /release/later/netpipe /usr/local/bin/netpipe"\n' | install -Dm 644 /dev/stdin $fault
systemctl daemon-reload
is_undone 'does not start' scripts/install.sh later
netpipe fabric init --transport vxlan >/dev/null
retry netpipe fabric status
is_undone 'does not start' later/netpipe fabric upgrade
rm $fault
systemctl daemon-reload
# The disk has room for only one of the two programs.
mount -o "remount,size=$(($(df --output=used /mnt | tail -n 1) + $(stat -c %s later/netpipe-member) / 1024 + 1024))k" /mnt
is_undone 'No space left' scripts/install.sh later
retry netpipe fabric status
is_undone 'No space left' later/netpipe fabric upgrade
mount -o remount,size=2g /mnt
retry netpipe fabric status
later/netpipe fabric upgrade
cmp later/netpipe "/proc/$(agent_pid)/exe"
block docs/hosts.md 'tar -xzf' 's/netpipe-[0-9.]+-linux/netpipe-*-linux/'
cmp earlier/bin/netpipe "/proc/$(agent_pid)/exe"
retry netpipe fabric status

# The image has the programs where the Dockerfile puts them.
mkdir -p "$WORK/image/bin"
cp /usr/local/bin/netpipe{,-member} /usr/bin/busybox "$WORK/image/bin"
ln -s busybox "$WORK/image/bin/cp"
tar -C "$WORK/image" -c . | docker import - netpipe

terminal 'y\n' block docs/install.md 'netpipe setup --undo --all'
omits netpipe find /usr/local /etc /var/lib -path /var/lib/docker -prune -o -name '*netpipe*' -print
fails docker network inspect shop

block docs/install.md 'docker run --rm -v'
is_installed
netpipe setup --undo --all --yes
rm -f /usr/local/bin/netpipe{,-member}
hash -r

block docs/install.md 'apt install'
is_installed
shows '^/usr/bin/netpipe$' command -v netpipe

running=$(agent_pid)
dpkg-deb --raw-extract netpipe_*.deb broken
truncate -s 4096 broken/usr/bin/netpipe
dpkg-deb -Znone --build broken
is_undone 'Segmentation fault|Bus error' dpkg -i broken.deb
# This release runs, but refuses the host.
printf '#!/bin/sh\ncase $* in *setup*) echo unknown setting >&2; exit 2; esac\n' >broken/usr/bin/netpipe
dpkg-deb -Znone --build broken
is_undone 'unknown setting' dpkg -i broken.deb
cp broken.deb refusing.deb
truncate -s -1M broken.deb
is_undone 'truncated|unexpected end' dpkg -i broken.deb
shows 'ok installed' dpkg -s netpipe
# The postrm of 0.4.0 accepts any successor.
echo '#!/bin/sh' >/var/lib/dpkg/info/netpipe.postrm
fails dpkg -i refusing.deb
[[ $(agent_pid) == "$running" ]]
dpkg -i netpipe_*.deb
[[ $(agent_pid) != "$running" ]]
