#!/usr/bin/env bash
# observe.sh bridge|tenant|own HOST…: starts the project on one machine of scripts/boot or on three, prints what its
# applications see (project/see.sh has the format), and removes it. `tenant` and `own` name a file of project/.
# The script runs in the network namespace of the machines' router, so its own requests come from the outside.
# shellcheck source=scripts/strict.bash
. "$(dirname "$0")/../../../scripts/strict.bash"
# shellcheck source=tests/boot/compose/project/see.sh
. "$(dirname "$0")/project/see.sh"
boot=$(dirname "$0")/../../../scripts/boot
driver=$1 hosts=("${@:2}")

# With one host, these are all the same.
h1=${hosts[0]} h2=${hosts[1]-$h1} h3=${hosts[2]-$h1}
declare -A host_of=([proxy]=$h1 [sidecar]=$h1 [traefik]=$h1 [client]=$h1 [edge]=$h1 [db]=$h2 [vault]=$h2 [custom]=$h3)
files=compose.yaml api=unix:///var/run/docker.sock
[[ $driver == bridge ]] || files+=:$driver.yaml api=tcp://127.0.0.11:2375

on() { "$boot" exec "$@"; }
host_address() { on "$1" ip -o "-$2" address show eth0 scope global | sed -E 's#.* inet6? ([^/]+).*#\1#'; }
address=$(host_address "$h1" 4) address6=$(host_address "$h1" 6)
address_of_h2=$(host_address "$h2" 4) address6_of_h2=$(host_address "$h2" 6)

# compose HOST WORD…: its output is shown only if it fails.
compose() {
  local said
  said=$(compose_says "$@" 2>&1) || { echo "$said" >&2; false; }
}
compose_says() {
  on "$1" env -C /project COMPOSE_FILE="$files" REPLICAS=$((3 / ${#hosts[@]})) ADDRESS="$address" ADDRESS6="$address6" \
    API="$api" docker compose "${@:2}" </dev/null
}

container() { if [[ $1 == custom ]]; then echo Custom_Name; else echo "app-$1-1"; fi; }
docker_of() { on "${host_of[$1]}" docker "${@:2}"; }
inspect() { docker_of "$1" inspect -f "$2" "$(container "$1")"; }
address_in() { inspect "$1" "{{.NetworkSettings.Networks.$2.IPAddress}}"; }

# inside SERVICE GROUP [WORD…]: runs probes of project/inside.sh in the background.
inside() {
  docker_of "$1" exec "${variables[@]}" "$(container "$1")" bash /project/inside.sh "${@:2}" </dev/null &
}

# eventually HOST CMD…: repeats a command until it succeeds.
eventually() {
  local said end=$((SECONDS + 120))
  until said=$(on "$@" 2>&1); do
    ((SECONDS < end)) || { echo "$said" >&2; return 1; }
    sleep 0.5
  done
}

# get_on HOST URL: a request by the host itself.
get_on() { on "$1" curl -fsg --connect-timeout 2 -m 20 "$2" || echo closed; }

# chosen PORT: the port of the host that was chosen for a port of the proxy.
chosen() {
  if [[ $driver == bridge ]]; then
    compose_says "$h1" port proxy "$1" | sed 's/.*://'
  else
    on "$h1" netpipe show app-proxy-1 | grep -oE "[0-9]+:$1/tcp" | head -n 1 | cut -d : -f 1
  fi
}

start() {
  local host
  if [[ $driver == bridge ]]; then
    on "$h1" docker network create admin >&2
  else
    eventually "$h1" netpipe network add admin --tenant other --layer2
    for host in "${hosts[@]}"; do eventually "$host" docker network inspect admin; done
  fi
  if [[ $driver == tenant ]]; then
    eventually "$h1" netpipe network add app_front --tenant app --subnet 10.10.1.0/24 --subnet fd10:1::/64
    eventually "$h1" netpipe network add app_back --tenant app --internal
    for host in "${hosts[@]}"; do eventually "$host" docker network inspect app_front app_back; done
  fi
  if ((${#hosts[@]} == 1)); then
    compose "$h1" up -d --wait
  else
    compose "$h3" up -d web custom
    compose "$h2" up -d --wait web db vault
    compose "$h1" up -d --wait --no-deps web proxy sidecar traefik client edge
  fi
  variables=(-e "ROWS=$ROWS" -e "PATIENCE=${PATIENCE-}" -e "ADDRESS=$address" -e "ADDRESS6=$address6"
    -e "VAULT_HOST=$address_of_h2" -e "VAULT=$(address_in vault admin)" -e "DB=$(address_in db app_back)")
}

proxies() {
  same 'nginx has started at the first attempt' '0 healthy' inspect proxy '{{.RestartCount}} {{.State.Health.Status}}'
  same 'nginx without resolver finds a service' ok get "$address:8080/static/"
  same 'nginx with resolver uses all replicas' 3 distinct 30 get "$address:8080/dynamic/web/name"
  same 'nginx with resolver finds a service' tailor get "$address:8080/dynamic/custom/name"
  same 'Traefik with a port label' ok get "$address:8000" -H 'Host: web'
  same 'Traefik with a backend by name' tailor get "$address:8000/name" -H 'Host: by-name'
  same 'Traefik without a port label' ok get "$address:8000" -H 'Host: client'
  same 'the replicas that Traefik finds' 3 distinct 12 get "$address:8000/name" -H 'Host: web'
}

get_chosen() { get_on "$h1" "$1:$(chosen "$2")"; }
is_listed() { compose_says "$h1" port "$1" 80 | grep -E ':[1-9]'; }
is_seen_as_link_local() { get_on "$h1" 127.0.0.1:8080/peer | grep -F :169.254.; }
can_bind() { on "$h1" timeout 1 busybox nc -l -p "$1" || (($? == 124)); }
logs_early() { on "$h1" docker run --rm --network none --log-driver fluentd --log-opt "fluentd-async=$1" apps true; }

ports() {
  same 'HOST:CONTAINER from outside' 80 get "$address:8080"
  workaround 'IPv6 ports' 'HOST:CONTAINER by IPv6' 80 get "[$address6]:8080"
  same 'HOST:CONTAINER from the host' 80 get_on "$h1" "$address:8080"
  same 'HOST:CONTAINER at 127.0.0.1' 80 get_on "$h1" 127.0.0.1:8080
  workaround 'IPv6 ports' 'HOST:CONTAINER at localhost' 80 get_on "$h1" localhost:8080
  same 'a second port of the host' 80 get "$address:8081"
  same '127.0.0.1:HOST:CONTAINER' 80 get_on "$h1" 127.0.0.1:8082
  same 'ADDRESS:HOST:CONTAINER' 80 get "$address:8083"
  same '0.0.0.0:HOST:CONTAINER' 80 get "$address:8084"
  same '[::]:HOST:CONTAINER' 80 get "[$address6]:8085"
  same '[ADDRESS]:HOST:CONTAINER' 80 get "[$address6]:8086"
  same 'the long syntax' 80 get "$address:8087"
  same 'the start of a range' 90 get "$address:8090"
  same 'the end of a range' 91 get "$address:8091"
  same 'a range for one port' 83 get_chosen "$address" 83
  workaround 'Port listing' 'CONTAINER alone' 84 get_chosen "$address" 84
  same '127.0.0.1::CONTAINER' 85 get_chosen 127.0.0.1 85
  same 'UDP at the number of a TCP port' 100 echoed "$address" 8080 100
  same 'UDP by IPv6' 100 echoed "$address6" 8080 100
  same 'the server sees the address of an outside client' ::ffff:203.0.113.1 get "$address:8080/peer" --interface 203.0.113.1
  same 'the server sees the IPv6 address of an outside client' 2001:db8::1 get "[$address6]:8080/peer" --interface 2001:db8::1
  differs 'Local clients' 'the server sees a link-local address for 127.0.0.1' no yes works is_seen_as_link_local
  workaround 'Local clients' "the server sees the host's own address" "::ffff:$address" get_on "$h1" "$address:8080/peer"
  same 'a port in a network without IPv6' ok get "$address_of_h2:8200"
  workaround 'Port listing' "a port by a network of Docker's is listed" yes works is_listed edge
  workaround 'Access from the host' 'the host reaches a published port' 80 get_on "$h1" 127.0.0.1:8081
  wait
  same '127.0.0.1:HOST:CONTAINER is closed to the outside' closed get "$address:8082"
  same 'ADDRESS:HOST:CONTAINER is closed at other addresses' closed get_on "$h1" 127.0.0.1:8083
  same '0.0.0.0:HOST:CONTAINER is closed to IPv6' closed get "[$address6]:8084"
  same '[::]:HOST:CONTAINER is closed to IPv4' closed get "$address:8085"
  same 'an internal network publishes nothing' no works timeout 2 bash -c ": </dev/tcp/$address_of_h2/5432"
  same 'a port that is taken is refused' no works on "$h1" docker run --rm --network admin -p 8080:80 apps true
  differs 'IPv6 ports' 'HOST:CONTAINER at ::1' 80 closed get_on "$h1" '[::1]:8080'
  differs 'IPv6 ports' 'an IPv6 client reaches a network without IPv6' ok closed get "[$address6_of_h2]:8200"
  same 'a server of the host cannot bind a published port' no works can_bind 8081
  differs 'Log collectors' 'a container starts before its collector listens' yes no works logs_early false
  workaround 'Log collectors' 'it starts with fluentd-async' yes works logs_early true
  differs 'Port listing' 'docker compose port' yes no works is_listed proxy
  differs 'Access from the host' "the host reaches a container's address" ok closed get_on "$h3" 10.10.1.200
}

connected_host() {
  [[ $driver == bridge ]] || eventually "$h1" netpipe attach host net:app_front --in '9000 from client'
  inside client workaround 'Programs on the host' 'host-gateway at an opened port' host get host.docker.internal:9000
  inside client same 'host-gateway at a published port' 80 get host.docker.internal:8080
  wait
  [[ $driver == bridge ]] || eventually "$h1" netpipe detach host
}

# later SITUATION ANSWER CMD…: a probe in the client.
later() { inside client same "$@"; }

restarts() {
  local before
  docker_of client exec app-client-1 psql -h db -U postgres -qc 'create table kept as select 7' >&2
  compose "$h2" stop db
  later 'a stopped service is unknown' no found db
  wait
  compose "$h2" start db
  later 'a restarted database has its rows' 7 sql db 'table kept'

  exec 3<>"/dev/udp/$address/8080"
  same 'a UDP client is answered before a restart' 100 echoed_again 100
  wait
  before=$(inspect proxy '{{.State.Pid}}')
  on "$h1" kill -KILL "$before"
  same 'the restart policy restarts a crashed service' 'true true' inspect proxy "{{ne .State.Pid $before}} {{.State.Running}}"
  wait
  # This nginx resolves only at its start. At the first one, a busy agent may not yet have named the newest replica.
  same 'nginx without resolver uses all replicas' 3 distinct 12 get "$address:8080/static/name"
  same 'a restarted service has its ports' 80 get "$address:8080"
  same 'a UDP client is answered after a restart' 200 echoed_again 200
  same 'a restarted service finds others' tailor get "$address:8080/dynamic/custom/name"
  wait

  compose "$h3" up -d --force-recreate --no-deps web custom
  later 'a recreated service has its fixed address' tailor get 10.10.1.200/name
  later 'recreated replicas replace the old ones' 3 count ask web
  same 'nginx with resolver follows recreated replicas' 3 distinct 30 get "$address:8080/dynamic/web/name"
  wait

  compose "$h3" run -d --no-deps --name one-off web
  compose "$h1" pause traefik
  later 'a one-off container has its own name' ok get one-off
  wait
  later 'a one-off container is no replica' 3 count ask web
  later 'a paused service keeps its name' yes found traefik
  wait
  compose "$h1" unpause traefik
  docker_of custom rm -f one-off >&2

  compose "$h3" up -d --no-deps --scale "web=$((3 / ${#hosts[@]} - 1))" web
  later 'a removed replica leaves DNS' 2 count ask web
  docker_of vault network connect --alias guest app_front app-vault-1
  later 'a connected container has its alias' ok get guest
  inside vault same 'a connected container finds the new network' ok get client
  wait
  docker_of vault network disconnect app_front app-vault-1
  docker_of custom rename Custom_Name renamed
  later 'a disconnected container is unknown' no found guest
  later 'a renamed container has its new name' tailor get renamed/name
  same 'a disconnected container keeps its port' ok get "$address_of_h2:8200"
  wait
}

dependencies() {
  inside client workaround Dependencies 'the databases after up --no-deps' 1 count ask db
  wait
  compose "$h1" up -d client
  inside client differs Dependencies 'the databases after up' 1 2 count ask db
  wait
}

# asks PROJECT SERVICE HOST: the hostname of the container that answers.
asks() { on "$h1" docker exec "$1-$2-1" curl -fs --connect-timeout 2 "$3/name" || echo closed; }
job_asks() { compose_says "$h2" -p test run --rm -T --no-deps app curl -fs --connect-timeout 5 db/name; }
address_of_db() { on "$h1" docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1-db-1"; }

habits() {
  local host files=habits.yaml
  [[ $driver == bridge ]] || files+=:apart.yaml
  compose "$h1" -p live up -d
  compose "$h1" -p test up -d
  same 'the first project of a file has its own database' db-of-live asks live app db
  same 'the second project has its own database' db-of-test asks test app db
  same 'two projects keep their replicas apart' 1 distinct 8 asks live proxy app
  same 'a one-off job reaches its database' db-of-test job_asks
  wait
  [[ $driver == bridge ]] || eventually "$h1" sh -c '! netpipe status | grep -e live-app -e test-app'
  workaround 'Separate networks' "a project's other network is unknown" closed asks live proxy db
  workaround 'Separate networks' "another project's database is unreachable" closed asks test app "$(address_of_db live)"
  compose "$h1" -p test stop db
  same "a stopped dependency is not another project's" closed asks test app db
  wait
  compose "$h1" -p test up -d --force-recreate
  same 'a recreated project has its own database' db-of-test asks test app db
  wait
  compose "$h1" -p test down
  on "$h1" docker system prune -f >&2
  compose "$h1" -p test up -d
  same 'a project starts right after a prune' app-of-test asks test proxy app
  wait
  if [[ $h1 != "$h2" ]]; then
    # Compose would start a second database there.
    { compose_says "$h2" -p test up -d app 2>&1 || true; } | grep 'already in use.*own volumes' >&2
  fi
  for host in "${hosts[@]}"; do compose "$host" -p test down; done
  compose "$h1" -p live down
}

stop() {
  local host
  for host in "${hosts[@]}"; do compose "$host" down -t 0; done
  same 'down closes the ports' closed get "$address:8080"
  wait
  if [[ $driver == bridge ]]; then
    on "$h1" docker network rm admin >&2
  else
    eventually "$h1" netpipe check
    eventually "$h1" netpipe tenant del other
    [[ $driver == own ]] || eventually "$h1" netpipe tenant del app
    eventually "$h1" sh -c 'netpipe tenant list --json | jq -e "length == 0"'
  fi
}

start
for service in client custom vault db sidecar edge; do inside "$service" "$service"; done
wait
compose_says "$h1" run --rm --no-deps -T "${variables[@]}" client bash /project/inside.sh first
proxies
ports
wait
connected_host
restarts
dependencies
habits
stop
