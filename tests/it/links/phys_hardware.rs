//! Real NICs, in the emulated machine's initial namespace, to which the kernel returns them when
//! their namespace is destroyed.

use std::fs::File;

use crate::support::{Container, Host, Namespaces, needs, tcp_transfer};

/// The machine itself as a host, for one test at a time.
pub fn lock_real_host() -> (Host, File) {
    std::fs::create_dir_all("/run/netns").unwrap();
    let alone = crate::support::lock_file("/run");
    (Host::in_namespaces(Namespaces::open("/proc/1/ns/net")), alone)
}

struct Scene {
    // Dropped after the containers, which return the NICs.
    host: Host,
    nic: String,
    lan: Container,
    other: String,
    _alone: File,
}

impl Scene {
    /// The machine with one NIC in use, and the other one, at the same wire, in a
    /// container `lan`.
    fn new() -> Self {
        let (host, alone) = lock_real_host();
        let nics = std::env::var("NETPIPE_TEST_CARDS").unwrap();
        let mut nics = nics.split_whitespace().map(str::to_owned);
        let (nic, other) = (nics.next().unwrap(), nics.next().unwrap());
        host.sh(&format!("ip link set {nic} up alias uplink"));
        host.sh(&format!("ip address add 192.168.1.5/24 brd + dev {nic}"));
        host.sh(&format!("ip address add fd07::5/64 dev {nic} nodad"));
        host.sh(&format!("ip route add 10.1.0.0/16 via 192.168.1.1 dev {nic}"));
        let lan = host.add_container("lan");
        host.sh(&format!("ip link set {other} netns {}", lan.netns_path()));
        lan.sh(&format!(
            "ip address add 10.0.0.1/24 dev {other} && ip link set {other} up && ip link set lo up"
        ));
        let scene = Self { host, nic, lan, other, _alone: alone };
        // Routes to IPv6 addresses appear only with the carrier.
        let nic = &scene.nic;
        scene.host.sh(&format!(
            "timeout 20 sh -c 'until ip -6 route show table local | grep -q \"fd07::5 dev {nic}\"; \
             do :; done'"
        ));
        scene
    }

    fn attach(&self, target: &str) -> String {
        format!("attach netns:{target} phys:{} 10.0.0.5/24 -i nic9", self.nic)
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        let Self { host, nic, lan, other, .. } = self;
        let _ = host.netpipe("detach netns:blue --all");
        let _ = host.netpipe("gc");
        let home = format!("ip link set {other} down; ip link set {other} netns 1");
        let _ = lan.try_sh(&home);
        let _ = host.try_sh(&format!(
            "ip link set {nic} down; ip address flush dev {nic}; ip link set {nic} alias ''; \
             rm -f /run/netns/*"
        ));
    }
}

#[test]
fn a_real_nic_carries_traffic_and_returns_on_detach() {
    if !needs("spare_cards") {
        return;
    }
    let scene = Scene::new();
    let Scene { host, lan, .. } = &scene;
    let blue = host.add_container("blue");
    let before = host.snapshot();
    host.netpipe(scene.attach("blue")).status(0).stderr("");
    assert!(lan.eventually_reaches("10.0.0.5") && blue.eventually_reaches("10.0.0.1"));
    tcp_transfer::assert_transfers(blue.namespaces(), lan.namespaces(), "10.0.0.1");
    tcp_transfer::assert_transfers(lan.namespaces(), blue.namespaces(), "10.0.0.5");
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0).stderr("");
    before.assert_same(&host.snapshot());
}

#[test]
fn gc_restores_a_nic_after_its_namespace_dies() {
    if !needs("spare_cards") {
        return;
    }
    let scene = Scene::new();
    let Scene { host, nic, .. } = &scene;
    let before = host.snapshot();
    let blue = host.add_container("blue");
    host.netpipe(scene.attach("blue")).status(0);
    host.remove_container(blue);
    host.netpipe("gc")
        .status(0)
        .stderr("")
        .stdout("netns:blue nic9: released, the target no longer exists\n");
    before.assert_same(&host.snapshot());

    // The NIC's name in the target is taken on the host, so the kernel renames it.
    let blue = host.add_container("blue");
    host.netpipe(scene.attach("blue")).status(0);
    host.sh("ip link add nic9 type dummy");
    host.remove_container(blue);
    host.netpipe("gc").status(0).stderr("");
    host.sh("ip link del nic9");
    before.assert_same(&host.snapshot());

    // If the NIC's original name is taken, it gets that name back once it is free.
    let blue = host.add_container("blue");
    host.netpipe(scene.attach("blue")).status(0);
    host.sh(&format!("ip link add {nic} type dummy"));
    host.remove_container(blue);
    host.netpipe("gc").status(1).stderr_has("another link of the host is now named");
    host.sh(&format!("ip link del {nic}"));
    host.netpipe("gc").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn next_command_finds_the_nic_on_the_host_after_its_namespace_dies() {
    if !needs("spare_cards") {
        return;
    }
    let scene = Scene::new();
    let Scene { host, lan, .. } = &scene;
    let before = host.snapshot();
    let blue = host.add_container("blue");
    host.netpipe(scene.attach("blue")).status(0);
    host.remove_container(blue);
    // Another container can take the NIC.
    let green = host.add_container("green");
    host.netpipe(scene.attach("green")).status(0).stderr("");
    assert!(green.eventually_reaches("10.0.0.1"));
    host.netpipe("list").status(0).stdout_lacks("netns:blue");
    // A restarted container is repaired.
    host.remove_container(green);
    let green = host.add_container("green");
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    assert!(green.eventually_reaches("10.0.0.1") && lan.eventually_reaches("10.0.0.5"));
    // A removed container can be detached.
    host.remove_container(green);
    host.netpipe("detach netns:green").status(0).stderr("");
    before.assert_same(&host.snapshot());
}
