#!/bin/sh
# install.sh [ARCHIVE | DIRECTORY]: install or upgrade netpipe in /usr/local, and run `netpipe setup`. Run it as root.
# The programs come from the release's archive, which is downloaded by default, or from a directory.
# If a step fails, the host keeps its earlier programs.
set -eu

# scripts/installer fills these in for a release.
version=''
address=''
checksums=''

bin=/usr/local/bin
# On the programs' file system, a rename replaces them without needing space. The name is fixed, so that the next run
# removes what a power cut has left.
stage=$bin/.netpipe-install
# `netpipe fabric add` and `fabric upgrade` take the same lock.
lock=/run/netpipe-install.lock
programs='netpipe-member netpipe'
step=check

say() { echo "install.sh: $*" >&2; }
die() { say "$@"; exit 1; }
set_up() { "$bin/netpipe" setup </dev/null 9>&-; }

download() {
  [ "$address" ] || die "specify the archive: sh install.sh $archive"
  echo "downloading $address/$archive" >&2
  if command -v curl >/dev/null; then
    curl -fsSL -o "$stage/$archive" "$address/$archive"
  elif command -v wget >/dev/null; then
    wget -q -O "$stage/$archive" "$address/$archive"
  else
    die "neither curl nor wget is installed"
  fi || die "cannot download $address/$archive"
}

unpack() {
  [ "$version" ] || die "specify the directory of the programs, such as target/release"
  case $(uname -sm) in
    'Linux x86_64') archive=netpipe-$version-linux-amd64.tar.gz ;;
    'Linux aarch64') archive=netpipe-$version-linux-arm64.tar.gz ;;
    *) die "netpipe needs Linux on amd64 or arm64, and this is $(uname -sm)" ;;
  esac
  checksum=$(echo "$checksums" | grep -F " $archive") || die "this release has no $archive"
  # At an upgrade, the manual's `netpipe-*` also matches the archives of earlier releases.
  for file; do [ "${file##*/}" != "$archive" ] || set -- "$file"; done
  [ $# -le 1 ] || die "none of these files is $archive"
  if [ "${1-}" ]; then cp -- "$1" "$stage/$archive"; else download; fi
  (cd "$stage" && echo "$checksum" | sha256sum -c - >/dev/null 2>&1) ||
    die "${1:-$archive} has a wrong checksum: this host needs the complete $archive"
  tar -xzof "$stage/$archive" -C "$stage" || die "cannot unpack $archive in $bin"
  rm "$stage/$archive"
}

copy() {
  # A build without the default features has no netpipe-member.
  [ -e "$1/netpipe-member" ] || [ -e "$bin/netpipe-member" ] || programs=netpipe
  for name in $programs; do install -m 755 -- "$1/$name" "$stage/bin"; done
}

replace() {
  set --
  for name in $programs; do
    "$stage/bin/$name" --version >/dev/null </dev/null ||
      die "the new $name does not run: check that it was built for this host, and that $bin is not mounted noexec"
    [ ! -e "$bin/$name" ] || ln "$bin/$name" "$stage/earlier" 2>/dev/null || cp -Pp "$bin/$name" "$stage/earlier"
    set -- "$@" "$stage/bin/$name"
  done
  sync "$@"
  step=replace
  mv -f "$@" "$bin"
}

restore() {
  for name in $programs; do
    if [ -e "$stage/bin/$name" ]; then
      continue
    elif [ -e "$stage/earlier/$name" ] || [ -L "$stage/earlier/$name" ]; then
      mv -f "$stage/earlier/$name" "$bin" || die "cannot restore $name: move the files in $stage/earlier to $bin"
    else
      rm -f "$bin/$name"
    fi
  done
}

report() {
  say "$("$bin/netpipe" --version </dev/null) is installed in $bin"
  # shellcheck disable=SC3013 # dash and BusyBox have -ef.
  if ! found=$(command -v netpipe); then
    say "warning: $bin is not in PATH: add it (for sudo, to secure_path), or run $bin/netpipe"
  elif [ ! "$found" -ef "$bin/netpipe" ]; then
    say "warning: the command 'netpipe' runs another copy: remove $found"
  fi
}

finish() {
  # Neither a second signal nor a closed terminal may stop the rollback.
  trap '' HUP INT QUIT TERM PIPE
  set +e
  case $step in replace | upgrade) restore ;; esac
  [ $step = check ] || rm -rf "$stage"
  # The failed setup may have restarted services with the new programs.
  [ $step != upgrade ] || set_up >/dev/null 2>&1 || say "the earlier 'netpipe setup' fails too: see 'netpipe doctor'"
  [ $step = check ] || rm -f "$lock"
  case $step in
    complete) report ;;
    first-setup) say "netpipe is in $bin, but is not set up: correct the error above, and run 'netpipe setup'" ;;
    *) say "nothing was installed$([ ! -e "$bin/netpipe" ] || echo ', and this host keeps its earlier programs')" ;;
  esac
  exit "$1"
}

main() {
  for word; do
    case $#:$word in 1:[!-]* | *:[!-]*.tar.gz) ;; *) die "usage: install.sh [ARCHIVE | DIRECTORY]" ;; esac
  done
  [ "$(id -u)" = 0 ] || die "run this script as root, for example with sudo"
  ! dpkg-query -S /usr/bin/netpipe >/dev/null 2>&1 ||
    die "netpipe is installed as a Debian package: install the new package${address:+ from $address}"
  umask 077
  exec 9>>"$lock"
  ! command -v flock >/dev/null || flock -n 9 || die "another installation is running"
  # The previous holder may have removed the file since it was opened, and a lock on a removed file excludes nobody.
  # shellcheck disable=SC3013 # dash, bash and BusyBox have -ef
  [ ! -e /proc/self/fd/9 ] || [ /proc/self/fd/9 -ef "$lock" ] || die "another installation was running: try again"
  umask 022
  step=prepare
  rm -rf "$stage"
  mkdir -p "$stage/bin" "$stage/earlier" || die "cannot write to $bin"
  if [ -d "${1-}" ]; then copy "$1"; else unpack "$@"; fi
  if [ -e "$bin/netpipe" ]; then next=upgrade; else next=first-setup; fi
  replace
  step=$next
  set_up || exit 1
  step=complete
  [ ! -d "$stage/share/doc" ] || { mkdir -p /usr/local/share && cp -R "$stage/share/doc" /usr/local/share/; } ||
    say "netpipe is installed, but its documents in /usr/local/share/doc are incomplete"
}

trap 'finish $?' EXIT
trap 'exit 1' HUP INT QUIT TERM PIPE
# All work starts here, so that a script whose download was cut short does nothing.
{ main "$@"; }
