//! A tenant beside the networks of each supported Podman.

use super::engines::{PODMAN_SETUP_SCRIPT, run_engine_script};
use super::podman_served::LAN_SETUP_SCRIPT;
use crate::checkout::require_env_var;
use crate::support::Host;

const NETWORKS: &str = r#"
$netpipe network add shop --tenant acme --subnet 10.1.0.0/24
$netpipe netns add guest
$netpipe attach netns:guest net:shop 10.1.0.5/24 -p 8080:80
ip netns exec guest busybox httpd -f -h /etc &
$netpipe --engine unix:///run/none.sock agent >agent.log 2>&1 &
trap 'podman root rm -f -a -t 0; kill $(jobs -p); wait' EXIT
podman root network create --disable-dns --subnet 10.89.0.0/24 plain
podman root network create --disable-dns --subnet 10.90.0.0/24 named
# Podman 4.3 has no option for the bridge's name.
sed -i -E 's/"(cni-)?podman[0-9]+"/"wiki"/' networks/named.*
n=88
for network in podman plain named; do
  podman root run -d --name $network --network $network --ip 10.$n.0.5 -p 80$n:80 local/busybox httpd -f -h /etc
  soon "$netpipe check"
  soon "busybox wget -O- 10.$n.0.5/hosts"
  soon "ip netns exec guest busybox wget -O- 192.168.7.2:80$n/hosts"
  ip netns exec guest busybox nc -w 1 10.$n.0.5 80 </dev/null && exit 1
  podman root exec $network sh -c 'wget -O- 192.168.7.2:8080/hosts && ! nc -w 1 10.1.0.5 80'
  n=$((n + 1))
done
ip link show wiki
$netpipe list --json >list
"#;

#[test]
fn tenant_is_isolated_from_podman_5_networks() {
    let script = [PODMAN_SETUP_SCRIPT, LAN_SETUP_SCRIPT, NETWORKS].concat();
    assert_eq!(
        run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5")).len(),
        1
    );
}

/// On Debian 12, this is Podman 4.3 with CNI, which keeps its leases in /var/lib.
#[test]
fn tenant_is_isolated_from_the_distributions_podman_networks() {
    let is_usual =
        |line: &&str| !line.starts_with("network_backend") && !line.starts_with("helper_");
    let podman = String::from_iter(PODMAN_SETUP_SCRIPT.split_inclusive('\n').filter(is_usual));
    let script = ["mount -t tmpfs tmpfs /var/lib", &podman, LAN_SETUP_SCRIPT, NETWORKS].concat();
    assert_eq!(run_engine_script(&Host::new(), &script, "/usr/bin").len(), 1);
}
