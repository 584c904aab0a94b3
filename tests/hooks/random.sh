#!/usr/bin/env bash
# Runs the steps of tests/it/compose_hooks/random.rs, one for each argument. They edit and operate a project on h1.
# h2 is the fresh host: it loses its containers, links and records before each comparison.
# shellcheck source=tests/hooks/lib.bash
. "$(dirname "$0")/lib.bash"

# broken RULE: shrinking keeps only the runs that break the same rule.
broken() {
  echo "broken rule: $1"
  exit 1
}

# describe_container NAME: runs on a host. An interface is known by its bridge, because its number and its
# MAC address depend on the links that the container had before.
describe_container() {
  {
    ip -j link
    in_network_of "$1" sh -ec 'ip -j address; ip -j route; tc -j qdisc; cat /proc/sys/net/ipv4/tcp_syn_retries'
  } | jq -rs --arg name "$1" '. as [$ports, $links, $routes, $queues, $retries]
    | "\($name) tcp_syn_retries \($retries)",
      ($links[] | select(.link_index) | . as $link
        | "\($name) link \($ports[] | select(.ifindex == $link.link_index).master) " + ({
            ifname, mtu, operstate,
            addresses: [.addr_info[] | select(.scope == "global") | "\(.local)/\(.prefixlen)"] | sort,
            routes: [$routes[] | select(.dev == $link.ifname) | [.dst, .gateway, .metric]] | sort,
            queues: [$queues[] | select(.dev == $link.ifname).kind]
          } | tojson))'
}

# Runs on a host.
describe_host() {
  local name
  set -eo pipefail
  for name in $(ask_docker containers/json | grep -oP '"Names":\["/\Kshop-(?!netpipe)[^"]*'); do describe_container "$name"; done
  ip -j -d address | jq -c '.[] | select(.ifname != "eth0")
    | {ifname, master, mtu, vni: .linkinfo.info_data.id, addresses: [.addr_info[] | select(.scope == "global").local]}'
  bridge -j fdb | jq -r '.[] | select(.dst) | "peer \(.ifname) \(.dst)"'
  nft -s list ruleset 2>/dev/null | sed -n '/netpipe[:-]\(br\|port\)/p'
  netpipe list --json | jq -c '.[] | {target, link, network, aliases, port_security, state, kernel}'
  netpipe ip list --json | jq -r '.[] | "address \(.network) \(.address) \(.owner.target)"'
}
export -f describe_container describe_host

# Assigned addresses and the numbers of replicas depend on the past too. Only the bystanders use br9.
describe_project() {
  on "$1" describe_host |
    sed -E '/br9/d; s/np[0-9a-f]{12}/npN/g; s/"eth[0-9]+"/"ethN"/; s/10\.10\.0\.[1-9][0-9]*/auto/g; s/(shop-[a-z]+)-[0-9]+/\1/' |
    sort
}

describe_bystanders() {
  local name
  for name in web db blog-web-1 blog-db-1; do inside "$name" sh -ec 'ip -br link; ip -o -4 address; ip route'; done
}

create_bystanders() {
  import_server shop-db -c 'LABEL com.docker.compose.project=shop com.docker.compose.service=db'
  here docker run -d --name web --network none nginx
  here docker run -d --name db --network none shop-db
  project=blog up 'attach blog-web-1 br9 10.9.0.5/24'
  describe_bystanders >bystanders
}

bystanders_are_unchanged() { describe_bystanders | diff bystanders - || broken 'no container outside the project changes'; }

start_project_on_fresh_host() {
  local machine=h2
  if [[ -e h2 ]]; then
    here sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    cut_power
    find h2/data/netpipe -mindepth 1 -delete
    power_on h2
    start_docker h2
  else
    create_bare_host
  fi
  # shellcheck disable=SC2119 # it needs no options
  set_up_netpipe >/dev/null
  compose up -d || broken 'up succeeds on a fresh host'
  describe_project h2 >fresh
}

equals_fresh_host() { describe_project h1 | diff -U 0 --label fresh --label edited fresh -; }

# edit SERVICES HOOK…
edit() { services=$1 write_project "${@:2}"; }

# try ARGUMENT…: Compose may refuse a random command, such as `start` after `down`.
try() {
  compose "$@" || true
  bystanders_are_unchanged
}

restart_agent() {
  stop_daemon h1 agent
  start_agent h1
}

# up_and_compare LINKS: the number of links that the file asks for, so that two empty hosts do not pass.
up_and_compare() {
  compose up -d --remove-orphans || broken 'up succeeds'
  start_project_on_fresh_host
  [[ $(grep -c ' link ' fresh) == "$1" ]] || broken 'a fresh host has each link of the file'

  await_cleanup
  eventually equals_fresh_host || broken 'the host equals a fresh one'
  bystanders_are_unchanged
  is_well || broken 'status and check succeed'
}

create_host
create_bystanders
for step; do
  echo "step: $step"
  eval "$step"
done
