#!/usr/bin/env bash
# help-example.bash EXAMPLE PID…: runs one example of the help for help.sh, which gives it new namespaces on the
# Docker host. So it finds no links or records. PID… are the containers, which all examples share.
example=$1 pids=("${@:2}")
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/help-fixtures.bash
. "$ROOT/tests/pages/help-fixtures.bash"
RETRY_SECONDS=60

# Ends what the example has started, and takes from the containers what it has given them.
clean_up() {
  local pid link
  disown -a
  for pid in $(pgrep --ns $$ --nslist uts); do [[ $pid == "$$" ]] || kill -KILL "$pid" 2>/dev/null || true; done
  for pid in "${pids[@]}"; do
    while IFS=' :' read -r link _; do
      [[ $link != @(np?|lan0|eth[1-9]|container0) ]] || nsenter -t "$pid" -n sh -c \
        "ip link del $link; ip route replace default via 172.17.0.1"
    done < <(sed 's/^ *//' "/proc/$pid/net/dev")
  done
}
trap clean_up EXIT

for directory in /etc/netpipe /run/netns /run/netpipe /var/backups /var/lib/kv /var/lib/netpipe; do
  mount --mkdir -t tmpfs -o mode=755 own "$directory"
done
ip -batch - <<'END'
link set lo up
link add eth0 up type veth peer lan0
link set lan0 up
address add 192.0.2.1/24 dev eth0
route add default via 192.0.2.254
END
PATH=$WORK/bin:$PATH

prepare
if [[ ${effect-} ]]; then
  start example.log bash -e -o pipefail -c "$example"
  retry eval "$effect" >/dev/null
  omits '^error' cat example.log
else
  timeout 120 bash -e -o pipefail -c "$example"
fi
