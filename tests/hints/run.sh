#!/usr/bin/env bash
# run.sh TABLE [TEXT]: runs the scenes of scenes/TABLE.bash, or those that contain TEXT, and prints the ones that fail.
# A scene is a paragraph of the table. It gets a new host with the network namespaces web and db. The scenes of a table
# named docker* share a host with Docker and an agent, on which each gets a new container web.
table=$1 filter=${2-}
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/../pages/lib.bash"

if [[ $table == docker* ]]; then
  # shellcheck source=tests/hooks/lib.bash
  . "$ROOT/tests/hooks/lib.bash"
  create_bare_host
  here netpipe setup >/dev/null
  start_agent h1
  play() { here "$ROOT/tests/hints/scene.bash" reset_docker_host "$1"; }
else
  play() { unshare --net --mount --uts --pid --fork --kill-child --mount-proc "$ROOT/tests/hints/scene.bash" prepare_host "$1"; }
fi

mapfile -d '' scenes < <(grep -v '^#' "$ROOT/tests/hints/scenes/$table.bash" | awk -v RS= '{ printf "%s%c", $0, 0 }')
count=0 failures=0
for scene in "${scenes[@]}"; do
  [[ $scene == *"$filter"* ]] || continue
  count=$((count + 1))
  if ! play "$scene" &>output </dev/null; then
    printf -- '--- FAIL\n%s\n--- output\n%s\n\n' "$scene" "$(tail -n 25 output)"
    failures=$((failures + 1))
  fi
done
echo "$failures of $count scenes have failed"
((count > 0 && failures == 0))
