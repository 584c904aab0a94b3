//! Podman 5 on a host whose networks have a tenant or NAT.

use super::engines::{PODMAN_SETUP_SCRIPT, run_engine_script};
use crate::checkout::require_env_var;
use crate::support::Host;

/// A machine `lan` beside the host, and the checks of a script.
pub const LAN_SETUP_SCRIPT: &str = r#"
ip netns add lan
ip link add eth0 up type veth peer name eth0 netns lan
ip address add 192.168.7.2/24 dev eth0
ip -n lan address add 192.168.7.9/24 dev eth0
ip -n lan link set eth0 up
soon() { timeout 60 bash -c "until $1; do sleep 0.05; done"; }
serves() { soon "ip netns exec lan busybox wget -qO- http://192.168.7.2:$1/hostname | grep -x $2"; }
refused() { if "${@:2}" 2>said; then false; else grep -- "$1" said || { cat said; false; }; fi; }
lacks() { $netpipe list --json >list; if grep -- "$1" list; then false; fi; }
"#;

/// A host that is set up and has Podman.
pub const HOST_SETUP_SCRIPT: &str = r#"
kept=$1/setup/etc/containers/networks
sed -i "s|$1/networks|$kept|; s|$1/netavark|$1/setup/usr/local/lib/netavark|" containers.conf
mkdir -p setup/usr/bin "$kept"
touch setup/usr/bin/podman
web='local/busybox httpd -f -h /etc'
$netpipe network add shop --tenant acme --subnet 10.1.0.0/24 --subnet fd01::/64
$netpipe setup --root "$1/setup"
$netpipe --engine unix:///run/none.sock agent >agent.log 2>&1 &
trap 'podman root rm -f -a -t 0; kill $!; wait' EXIT
"#;

const NETWORKS: &str = r#"
podman root network create --subnet 10.14.0.0/24 own
cp "$kept/own.json" foreign
$netpipe network add own --tenant acme --subnet 10.2.0.0/24 2>&1 | grep 'a different network with that name'
$netpipe network del own
cmp "$kept/own.json" foreign
podman root network create -d netpipe -o network=shop -o "state-dir=$NETPIPE_STATE_DIR" \
  --label netpipe.network=shop second
$netpipe network add home --bridge br0 --nat --subnet 10.3.0.0/24
podman root network rm second
$netpipe network add blog --tenant emca --subnet 10.1.0.0/24
podman root run -d --name blog --hostname blog --network blog:ip=10.1.0.5 --network home -p 8081:80 $web
podman root run -d --name web --hostname web --network shop --ip 10.1.0.5 --network-alias www \
  -p 8080:80 -p 192.168.7.2:7000-7001:79-80 -p 5353:53/udp \
  -p 0.0.0.0:8082:80 -p '[::]:8082:80' $web
serves 8081 blog
serves 8080 web
serves 7001 web
serves 8082 web
$netpipe list --json | grep -F '[::]:8082:80/tcp'
soon "ip netns exec lan bash -c 'echo >/dev/udp/192.168.7.2/5353'
  $netpipe exec web -- cat /proc/net/snmp | grep -E '^Udp: [0-9]+ [1-9]'"
soon "$netpipe exec web -- busybox nslookup -type=a www. 10.1.0.1 | grep 10.1.0.5"
podman root run --rm --network shop local/busybox sh -c 'ip address; ip route; wget -qO- www/hostname' >seen
grep 'inet6 fd01::' seen
grep '^default via 10.1.0.1' seen
grep -x web seen
podman root restart -t 0 web
serves 8080 web
$netpipe list --json >list

# The agent forwards to the server of --dns, which alone knows `wiki.test`.
$netpipe netns add ns
$netpipe attach netns:ns net:shop 10.1.0.53/24
$netpipe exec netns:ns -- dnsmasq -C /dev/null -u root --pid-file="$PWD/dnsmasq.pid" --no-resolv --no-hosts \
  --host-record=wiki.test,192.0.2.9
status=0
podman root run --rm --network shop --dns 10.1.0.53 local/busybox sh -c \
  'nslookup -type=a wiki.test.; nslookup -type=a www.' >seen || status=$?
kill "$(cat dnsmasq.pid)"
cat seen
test $status = 0
grep -x 'Address: 192.0.2.9' seen
grep -x 'Address: 10.1.0.5' seen
$netpipe detach netns:ns --all

$netpipe netns add box
$netpipe attach netns:box net:shop -p 9090:80
# Podman itself fails once the agent has bound the port.
refused '9090.*\(box\|already in use\)' podman root run --rm --network shop -p 9090:80 local/busybox true
$netpipe detach netns:box --all

podman root rm -f -t 0 blog
podman root network rm blog
soon "test -e $kept/blog.json"
$netpipe network del blog
test ! -e "$kept/blog.json"
$netpipe check
podman root rm -f -t 0 web
$netpipe network del shop
$netpipe network del home
$netpipe setup --root "$1/setup" --undo
test ! -L setup/usr/local/lib/netavark/netpipe -a -e "$kept/own.json"
"#;

const HOOK: &str = r#"
hooked() {
  podman root --hooks-dir "$PWD/setup/usr/share/containers/oci/hooks.d" "$@"
}
start() {
  hooked run -d --replace --name web --hostname web --network none \
    --annotation 'netpipe.attach=net:shop auto' "$@" $web
}
start --annotation netpipe.publish=8080:80
serves 8080 web
podman root exec web ip route | grep '^default via 10.1.0.1'
hooked restart -t 0 web
serves 8080 web
podman root kill web
start --annotation netpipe.publish=8081:80
serves 8081 web
lacks 8080:80

# With a device and an annotation, Podman runs the hook twice.
mkdir /run/cdi
cp setup/etc/cdi/* /run/cdi
hooked run -d --name both --hostname both --network none --device netpipe/net=shop \
  --annotation netpipe.publish=8082:80 $web
serves 8082 both
podman root rm -f -t 0 both

# The link outlasts a restart, because the namespace is another container's.
podman root run -d --name pod --network none local/busybox
hooked run -d --name member --hostname member --network container:pod \
  --annotation 'netpipe.attach=net:shop auto' --annotation netpipe.publish=8083:80 $web
hooked restart -t 0 member
serves 8083 member
"#;

#[test]
fn managed_networks_are_mirrored_in_podman_with_ports_and_aliases() {
    let script = [PODMAN_SETUP_SCRIPT, LAN_SETUP_SCRIPT, HOST_SETUP_SCRIPT, NETWORKS].concat();
    let names = run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
    assert_eq!(names, ["blog", "blog", "web"]);
}

#[test]
fn an_annotation_publishes_ports() {
    let script = [PODMAN_SETUP_SCRIPT, LAN_SETUP_SCRIPT, HOST_SETUP_SCRIPT, HOOK].concat();
    let names = run_engine_script(&Host::new(), &script, &require_env_var("NETPIPE_TEST_PODMAN5"));
    assert_eq!(names, ["web"]);
}
