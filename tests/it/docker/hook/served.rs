//! Docker containers that request networks with a tenant or NAT through the hook. The engine is
//! private, because these networks change its host's firewall.

use std::fs;

use crate::checkout::{self, require_env_var};
use crate::docker::engine::{Engine, PrivateEngine};
use crate::plugin::podman_served::LAN_SETUP_SCRIPT;

const BEGIN: &str = r#"
set -eu
cd "$1"
netpipe=$3
compose=$4
export NETPIPE_STATE_DIR=$1/state DOCKER_HOST=unix://$2/docker.sock HOME=$1
export NETPIPE_ENGINE=$DOCKER_HOST
mkdir -p setup/etc
ln -s "$2/cdi" setup/etc/cdi
$netpipe setup --root "$1/setup"
"#;

const SCENE: &str = r#"
$netpipe network add shop --tenant acme --subnet 10.1.0.0/24
$netpipe network add inner --tenant acme --internal --subnet 10.2.0.0/24
$netpipe network add home --bridge br0 --nat --subnet 10.3.0.0/24
start() {
  docker run -d --name "$1" --hostname "$1" --device "netpipe/net=$2" "${@:3}" local/busybox \
    sh -c 'ip route >/etc/first; exec httpd -f -h /etc'
}
$netpipe ip reserve shop 10.1.0.2
start web shop --network none --label netpipe.publish=8080:80,5353:53/udp
serves 8080 web
docker exec web grep '^default via 10.1.0.1' /etc/first
docker restart -t 2 web
serves 8080 web
refused '8080.*`web`' start twin home --label netpipe.publish=8080:80
refused 'none of the container.s links can publish' start shut inner --network none --label netpipe.publish=8081:80
refused 'label netpipe.publish' start odd shop --network none --label netpipe.publish=80
refused 'pass --network none' start stray shop

# The next container of its name has its address, and only its own ports.
$netpipe ip release shop 10.1.0.2
docker rm -f web
start web shop --network none --label netpipe.publish=8081:80
serves 8081 web
docker exec web grep 'src 10.1.0.3' /etc/first
docker rm -f web
start web shop --network none
lacks ':80/tcp'

# Docker's own network has the default route here.
start both home --label netpipe.publish=8082:80
serves 8082 both

docker export web | docker import --change 'LABEL netpipe.publish=8083:80' \
  --change 'LABEL com.docker.compose.service=built com.docker.compose.config-hash=1' - local/labelled
docker run -d --network none --device netpipe/net=shop local/labelled sleep 1000
lacks '8083\|built'

cat >compose.yaml <<YAML
services:
  store: { image: local/busybox, network_mode: none, devices: [netpipe/net=shop] }
YAML
$compose -p it up -d
$netpipe agent >agent.log 2>&1 &
trap 'kill $!; wait' EXIT
soon 'docker exec web nslookup -type=a store. 10.1.0.1 | grep "Address: 10.1.0.[2-9]"'
# The agent answers before it has given `both` its default route.
soon "$netpipe check"
"#;

const CHANGED_NETWORK: &str = r#"
lan='network add lan --bridge br0 --default-route --exact'
$netpipe $lan --subnet 10.3.0.0/24 --gateway 10.3.0.1
for name in running stopped; do
  docker run -d --name $name --network none --device netpipe/net=lan local/busybox httpd -f
done
docker stop -t 0 stopped
$netpipe $lan --subnet 10.3.0.0/23 --gateway 10.3.1.1
docker start stopped
for name in running stopped; do
  docker exec $name sh -ec 'ip address | grep "10.3.0.[23]/23"; ip route | grep "default via 10.3.1.1"'
  $netpipe check $name
done
docker rm -f running stopped

shop='network add shop --tenant acme --exact'
$netpipe $shop --subnet 10.1.0.0/24
$netpipe agent >agent.log 2>&1 &
trap 'kill $!; wait' EXIT
soon "$netpipe agent status"
docker run -d --name web --network none --device netpipe/net=shop local/busybox httpd -f
# Beside Docker's own network, a port answers through a routing table.
docker network create own
docker run -d --name db --hostname db --network own --device netpipe/net=shop --label netpipe.publish=8080:80 \
  local/busybox httpd -f -h /etc
docker exec web grep -x 'nameserver 10.1.0.1' /etc/resolv.conf
docker stop -t 0 db
$netpipe $shop --subnet 10.1.0.0/23,fd01::/64 --gateway 10.1.1.1
docker start db
docker exec db sh -ec 'ip address | grep 10.1.0.3/23; ip address | grep fd01::3/64'
serves 8080 db
docker exec web grep -x 'nameserver 10.1.1.1' /etc/resolv.conf
soon 'docker exec web nslookup -type=aaaa db. | grep fd01::3'
$netpipe check web
$netpipe check db
docker rm -f web db
"#;

#[test]
fn device_gives_outbound_access_and_a_label_publishes_ports() {
    run_script(&[BEGIN, LAN_SETUP_SCRIPT, SCENE]);
}

#[test]
fn running_and_stopped_containers_follow_their_network() {
    run_script(&[BEGIN, LAN_SETUP_SCRIPT, CHANGED_NETWORK]);
}

fn run_script(parts: &[&str]) {
    let private = PrivateEngine::start(None);
    let engine = private.directory();
    let host = Engine::in_directory(&engine).host();
    let script = host.directory().join("script");
    fs::write(&script, parts.concat()).unwrap();
    host.sh(&format!(
        "nsenter --mount=/proc/$(cat {engine}/keeper)/ns/mnt bash -x {} {} {engine} {} {}",
        script.display(),
        host.directory().display(),
        checkout::netpipe_binary(),
        require_env_var("NETPIPE_TEST_COMPOSE"),
        engine = engine.display(),
    ));
}
