#!/usr/bin/env bash
# The site of docs/site.md, with busybox in place of nginx and PostgreSQL. `scripts/demo --site` runs this scene too,
# so people read its output. tests/boot/site.rs has the real programs, SSH and the changes of hosts.
RETRY_SECONDS=240
# shellcheck source=tests/pages/lib.bash
. "$(dirname "$0")/lib.bash"
# shellcheck source=tests/pages/docker-hosts.bash
. "$ROOT/tests/pages/docker-hosts.bash"
hosts=(h1 h2 h3)

# draws_readmes_picture: claims that `graph` draws examples/site.svg. With NEW_PICTURE, it writes that file instead.
draws_readmes_picture() {
  on h1 netpipe graph >"${NEW_PICTURE:-site.svg}" || return
  [[ ${NEW_PICTURE-} ]] || diff "$ROOT/examples/site.svg" site.svg || {
    echo "if examples/site.svg is old, run: NETPIPE_DRAW_EXAMPLE=1 scripts/demo --site" >&2
    return 1
  }
}

# downloads_from HOST: there, each tenant's web server gets the name and a file of megabytes from its own `db`.
downloads_from() {
  local tenant expected
  for tenant in acme emca; do
    expected=$(on h3 docker exec "$tenant-db" hostname)
    retry on "$1" docker exec "$tenant-web-1" sh -ec "timeout 5 wget -qO- db:5432 | grep -x $expected
      timeout 60 wget -qO- db:5432/bin/busybox | cmp - /bin/busybox" >/dev/null
    echo "$tenant-web-1 on $1 downloads a large file from $tenant-db on h3"
  done
}

reaches_the_lan() { on h1 docker exec "$1-web-1" ping -c 1 -W 2 192.0.2.9 >/dev/null; }

say "Three hosts with Docker and Compose"
ip address add 192.0.2.9/24 dev switch
ip route replace 192.0.2.0/24 dev switch # In the tests, this namespace has another interface in that subnet.
for name in "${hosts[@]}"; do
  host "$name" "192.0.2.${name#h}/24" 192.0.2.9
  import_server "$name" nginx 80
done
import_server h3 postgres:17 5432

say "These hosts have no SSH server, so they join with a token, not by \`fabric add\`"
block docs/site.md 'h1# netpipe fabric add --transport' '1!d; s/add (.*) h2 h3/init \1/' >/dev/null
start_agent h1
for name in h2 h3; do
  echo "$name# netpipe fabric join TOKEN"
  retry on "$name" netpipe fabric join "$(retry on h1 netpipe fabric token)" >/dev/null
  start_agent "$name"
done
retry on h1 sh -c 'netpipe fabric status | grep -c " voter " | grep -x 3 && netpipe fabric status' >/dev/null

say "Two tenants with one subnet, each in its VLAN"
answered block docs/site.md 'h1# netpipe fabric add --transport' 1d

say "Compose's hooks attach the web servers"
hooks=$(fenced yaml docs/site.md '  netpipe:')
[[ $(<h1/compose/site/compose.yaml) == *"$hooks" ]]
echo "$hooks"
answered block docs/site.md 'h1# docker compose --env-file acme.env up'

say "The databases use the Docker networks"
for tenant in acme emca; do retry on h3 docker network inspect "$tenant" >/dev/null; done
block docs/site.md 'h3# docker run' >/dev/null

say "Each tenant finds its own db, at the same address"
downloads_from h1
downloads_from h2
retry on h1 netpipe ls --all-hosts
retry block docs/site.md 'h1# curl'
retry draws_readmes_picture >/dev/null

say "A machine behind a tagged port is in acme's VLAN, and not in emca's"
touch machine
unshare --net=machine sh -ec "ip link add lan up type veth peer eth1 netns $(<h1/pid)
  for id in 10 20; do ip link add link lan vlan\$id up type vlan id \$id; ip address add 10.0.0.2\$id/24 dev vlan\$id; done"
answered block docs/site.md 'h1# netpipe bridge port add'
retry on h3 docker exec acme-db ping -c 1 -W 1 10.0.0.210
shows ' 0 packets received' on h3 docker exec emca-db sh -c 'ping -c 1 -W 2 10.0.0.220 || true'

say "emca gets limits, and acme does not"
retry reaches_the_lan emca >/dev/null
answered block docs/site.md 'h1# netpipe tenant set'
retry fails reaches_the_lan emca >/dev/null
retry reaches_the_lan acme >/dev/null
retry on h1 netpipe tenant show emca

say "h2 loses power, and boots again"
power_cycle h2
downloads_from h2
for name in "${hosts[@]}"; do retry on "$name" netpipe status >/dev/null; done

say "Remove emca"
on h2 docker compose --env-file emca.env down
retry block docs/site.md 'h1# docker compose --env-file emca.env down'
retry omits emca on h3 docker network ls >/dev/null
retry on h1 netpipe status
