//! Engines that call netpipe as their plugin, with containers.

use std::fs;
use std::os::unix::fs::symlink;

use crate::checkout::{self, require_env_var};
use crate::dhcp::server::DhcpLan;
use crate::support::{Host, RunOutput, TestCommand};

/// The start of both engines' scripts: a private place for their mounts, and a container's file system.
const BEGIN: &str = r#"
set -eu
cd "$1"
export NETPIPE_STATE_DIR=$1/state
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir -p /run/netns root networks
"$2" image image >image.tar
netpipe=$1/netavark/netpipe
"#;

pub const PODMAN_SETUP_SCRIPT: &str = r#"
cat >containers.conf <<CONF
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["$3/conmon"]
events_logger = "file"
helper_binaries_dir = ["$3"]
runtime = "runc"
[network]
netavark_plugin_dirs = ["$1/netavark"]
network_backend = "netavark"
network_config_dir = "$1/networks"
CONF
export CONTAINERS_CONF=$1/containers.conf
podman() {
  "$podman" --root "$1" --runroot /run/podman-root --tmpdir /run/podman-tmp --storage-driver vfs "${@:2}"
}
podman=$3/podman
podman root import --change 'CMD ["/bin/sleep", "1000"]' image.tar local/busybox
"#;

const PLUGIN: &str = r#"
podman root network create -d netpipe -o bridge=br10 --subnet 10.10.0.0/24 lan
trap 'podman root rm -f -i -t 0 web db old' EXIT
podman root run -d --name web --network lan --ip 10.10.0.5 local/busybox
podman root run -d --name db --network lan --cap-add net_raw local/busybox
podman root exec db ping -c 1 -w 8 10.10.0.5
$netpipe detach web eth0 && exit 1
podman root restart -t 0 web
podman root exec db ping -c 1 -w 8 10.10.0.5
$netpipe list --json >list
podman root rename web old
podman root run -d --name web --network lan local/busybox
podman root exec db ping -c 1 -w 8 10.10.0.5
podman root rm -f -t 0 web db old
podman root network rm lan
podman root network create -d netpipe --subnet 10.12.0.0/24 --ip-range 10.12.0.128/25 \
  --route 10.9.0.0/16,10.12.0.9 --dns 10.12.0.53 -o metric=50 plain
podman root run --rm --network plain local/busybox sh -c 'ip route; cat /etc/resolv.conf' >seen
grep 'src 10.12.0.129' seen
grep '^10.9.0.0/16 via 10.12.0.9' seen
grep '^default via 10.12.0.1 .*metric 50' seen
grep 'nameserver 10.12.0.53' seen
podman root run --rm --network plain --dns 10.12.0.54 local/busybox grep 'nameserver 10.12.0.54' /etc/resolv.conf
podman root network rm plain
"#;

const NAMES: &str = r#"
$netpipe bridge add br13 --address 10.13.0.1/24
$netpipe netns add far
$netpipe attach netns:far br13 10.13.0.7/24
$netpipe setup --root "$1/setup"
$netpipe --engine unix:///run/none.sock agent >agent.log 2>&1 &
trap 'podman root rm -f -i -t 0 db; kill $!; wait' EXIT
timeout 60 sh -c "until $netpipe dns 2>&1 | grep 'served at 10.13.0.1'; do sleep 0.1; done"
podman root network create --subnet 10.14.0.0/24 own
podman root run -d --name db --network own --ip 10.14.0.5 local/busybox
listed='until grep -q 10.13.0.1 /etc/resolv.conf; do usleep 9000; done'
for network in podman own; do
  podman root --hooks-dir "$1/setup/usr/share/containers/oci/hooks.d" run --rm --network $network --cap-add net_raw \
    --annotation 'netpipe.attach=br13 10.13.0.5/24' local/busybox timeout 60 sh -c \
    "$listed; ping -c 1 far; [ $network = podman ] || ping -c 1 db" >seen
  grep '(10.13.0.7)' seen
done
grep '(10.14.0.5)' seen
$netpipe list --json >list
"#;

const LEASED_DNS: &str = r#"
$netpipe --engine unix:///run/none.sock agent --no-dns >agent.log 2>&1 &
trap 'kill $!; wait' EXIT
timeout 60 sh -c "until $netpipe agent status; do sleep 0.1; done"
podman root network create -d netpipe --interface-name br0 -o mode=unmanaged lan
podman root run --rm --network lan local/busybox grep nameserver /etc/resolv.conf >seen
test "$(cat seen)" = 'nameserver 10.9.0.53'
podman root run --rm --network lan --dns 10.9.0.54 local/busybox grep nameserver /etc/resolv.conf >seen
test "$(cat seen)" = 'nameserver 10.9.0.54'
$netpipe list --json >list
"#;

const CONTAINERD: &str = r#"
mount -t tmpfs tmpfs /opt
mkdir -p /opt/cni/bin /etc/cni
mount -t tmpfs tmpfs /etc/cni
mkdir /etc/cni/net.d
ln -s "$netpipe" /opt/cni/bin/netpipe
cat >/etc/cni/net.d/10-lan.conflist <<CONF
{ "cniVersion": "1.0.0", "name": "lan",
  "plugins": [{ "type": "netpipe", "bridge": "br11", "subnet": "10.11.0.0/24" }] }
CONF
cat >config.toml <<CONF
version = 2
root = "$1/root"
state = "/run/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri"]
[grpc]
address = "/run/containerd.sock"
CONF
containerd -c config.toml 2>log &
trap 'ctr task rm -f web; kill $!; wait' EXIT
ctr() { command ctr -a /run/containerd.sock "$@"; }
until ctr version; do sleep 0.1; done
mkdir rootfs
tar -C rootfs -xf image.tar
ctr run -d --cni --rootfs "$1/rootfs" web /bin/sleep 1000
$netpipe list --json >list
ctr run --rm --cni --rootfs "$1/rootfs" db /bin/ping -c 1 -w 8 10.11.0.1
ctr task kill -s KILL web
while ctr task ls | grep -q ^web; do ctr task rm web || sleep 0.1; done
trap 'kill $!; wait' EXIT
"#;

/// A script starts many containers, and each of its waits may take a minute.
const SCRIPT_TIMEOUT: std::time::Duration = std::time::Duration::from_mins(5);

/// Runs a script with a private engine, and returns the names of the containers that netpipe listed.
#[track_caller]
pub fn run_engine_script(host: &Host, script: &str, programs: &str) -> Vec<String> {
    let directory = host.directory();
    fs::create_dir(directory.join("netavark")).unwrap();
    symlink(checkout::netpipe_binary(), directory.join("netavark/netpipe")).unwrap();
    let file = directory.join("script");
    fs::write(&file, [BEGIN, script].concat()).unwrap();
    let engine = format!("{}/scripts/engine", checkout::REPO_ROOT);
    let line = format!(
        "unshare --mount --propagation private bash {} {} {engine} {programs}",
        file.display(),
        directory.display()
    );
    let script = TestCommand::new(host.namespaces(), "sh", ["-c", &line]).spawn_piped();
    RunOutput::wait(script, &line, SCRIPT_TIMEOUT).status(0);
    let listed = fs::read_to_string(directory.join("list")).unwrap();
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
    let names = listed.iter().map(|one| one["target"].as_str().unwrap());
    names.map(ToOwned::to_owned).collect()
}

#[test]
fn podman_5_runs_containers_on_a_netpipe_network() {
    let host = Host::new();
    let before = host.snapshot();
    let names = run_engine_script(
        &host,
        &[PODMAN_SETUP_SCRIPT, PLUGIN].concat(),
        &require_env_var("NETPIPE_TEST_PODMAN5"),
    );
    assert_eq!(names, ["db", "web"]);
    before.assert_same(&host.snapshot());
}

#[test]
fn container_resolves_both_podmans_and_the_agents_names() {
    let script = [PODMAN_SETUP_SCRIPT, NAMES].concat();
    run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
}

#[test]
fn a_podman_containers_dns_server_replaces_that_of_its_lease() {
    let lan = DhcpLan::new();
    let _server =
        lan.start_dnsmasq("--dhcp-range=10.9.0.50,10.9.0.59,1h --dhcp-option=6,10.9.0.53");
    run_engine_script(
        &lan.host,
        &[PODMAN_SETUP_SCRIPT, LEASED_DNS].concat(),
        &require_env_var("NETPIPE_TEST_PODMAN5"),
    );
}

#[test]
fn containerd_connects_containers_by_cni() {
    let host = Host::new();
    let before = host.snapshot();
    assert_eq!(run_engine_script(&host, CONTAINERD, ""), ["default-web"]);
    before.assert_same(&host.snapshot());
}
