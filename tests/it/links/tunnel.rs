//! Adding, listing and deleting tunnels, and their effect on a bridge's MTU.

use serde_json::json;

use crate::support::wan::Wan;
use crate::support::{Host, needs};

const VXLAN: &str = "tunnel add vxlan vx10 --local 192.0.1.2 --remote 192.0.2.2 --vni 10";

fn scene() -> Option<Wan> {
    needs("vxlan").then(|| Wan::new(1, 1500))
}

fn mtu(host: &Host, link: &str) -> u64 {
    let links: serde_json::Value =
        serde_json::from_str(&host.sh(&format!("ip -j link show {link}"))).unwrap();
    links[0]["mtu"].as_u64().unwrap()
}

#[test]
fn add_creates_the_requested_tunnel_and_del_removes_it() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let before = site.host.snapshot();
    let line = format!(
        "{VXLAN} --dev up0 --ttl 9 --tos 0x10 --port 4790 --no-learning --mtu 1300 \
         --address 10.0.0.1/24 --address fd10::1/64"
    );
    let made = site.netpipe(format!("{line} --json")).status(0).stderr("").json();
    assert_eq!(made["made"], true);
    let shown = site.netpipe("tunnel show vx10 --json").status(0).json();
    let expected = json!({
        "name": "vx10", "kind": "vxlan", "local": "192.0.1.2", "remote": "192.0.2.2",
        "key": null, "vni": 10, "port": 4790, "dev": "up0", "ttl": 9, "tos": 16,
        "learning": false, "mtu": 1300, "mac": shown["mac"], "bridge": null, "vlan": null, "trunk": null,
        "addresses": ["10.0.0.1/24", "fd10::1/64"], "routes": [], "peers": [],
        "state": "active", "switch": false, "owned": true,
    });
    assert_eq!(shown, expected);
    let kernel = site.host.sh("ip -d link show vx10");
    for piece in [
        "mtu 1300",
        "vxlan id 10 remote 192.0.2.2 local 192.0.1.2 dev up0",
        "dstport 4790",
        "nolearning",
        "tos 0x10 ttl 9",
        "group default",
        "alias netpipe:",
    ] {
        assert!(kernel.contains(piece), "{piece} in {kernel}");
    }
    site.netpipe("tunnel list")
        .status(0)
        .stdout_has("vx10    vxlan  192.0.1.2  192.0.2.2  10  1300  -       active  netpipe");
    site.netpipe("tunnel show vx10").status(0).stdout_has("  learning    off\n");
    site.netpipe("tunnel del vx10 --dry-run").status(0).stdout("ip link del vx10\n");
    site.netpipe("tunnel del vx10").status(0).stdout("removed: tunnel vx10\n");
    before.assert_same_kernel(&site.host.snapshot());
    site.netpipe("tunnel del vx10").status(0).stdout("not there: tunnel vx10\n");
    site.netpipe("tunnel list --json").status(0).stdout("[]\n");
}

#[test]
fn a_repeat_changes_only_the_options_that_it_names() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let line = format!("{VXLAN} --bridge br0");
    site.netpipe(&line).status(0);
    let before = site.host.snapshot();
    site.netpipe(&line).status(0).stdout("there already: tunnel vx10, MTU 1450\n");
    site.netpipe(format!("{line} --dry-run")).status(0).stdout("");
    site.netpipe(VXLAN).status(0).stdout_has("there already");
    before.assert_same(&site.host.snapshot());

    for (option, difference) in [
        ("--mtu 1400", "its MTU is 1450, not 1400"),
        ("--port 8472", "its UDP port is 4789, not 8472"),
        ("--ttl 8", "its TTL is 64, not 8"),
        ("--tos inherit", "its type of service is 0, not 1"),
        ("--no-learning", "its learning is on, not off"),
        ("--dev up0", "its device is none, not up0"),
        ("--vni 11", "its VNI is 10, not 11"),
        ("--bridge br1", "its bridge is br0, not br1"),
        ("--ttl 64", "its TTL is 8, not 64"),
    ] {
        for flag in ["--dry-run", ""] {
            site.netpipe(format!("tunnel add vxlan vx10 {option} {flag}"))
                .status(0)
                .stdout_has(difference);
        }
    }
    let all = "--mtu 1400 --port 8472 --tos inherit --no-learning --dev up0 --bridge br1";
    site.netpipe(format!(
        "tunnel add vxlan vx10 --local 192.0.1.2 --remote 192.0.2.2 --vni 11 {all} --exact"
    ))
    .status(0)
    .stdout_has("there already");
    site.netpipe("check").status(0);
}

#[test]
fn dry_run_commands_create_the_same_tunnel() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    // Owner marks name the store, so create one first.
    site.netpipe("gc").status(0);
    let before = site.host.snapshot();
    for line in [
        format!("{VXLAN} --bridge br0"),
        "tunnel add vxlan vx10 --local fd00:1::2 --vni 10 --tos inherit --ttl inherit".into(),
        "tunnel add vxlan vx10 --group ff05::1 --dev up0 --vni 10 --address 10.0.0.1/24".into(),
    ] {
        let commands = site.netpipe(format!("{line} --dry-run")).status(0).out;
        before.assert_same(&site.host.snapshot());
        site.host.sh(&format!("set -e\n{commands}"));
        let by_hand = site.host.snapshot();
        // The printed commands created a link with netpipe's marks but no record, so gc removes it.
        site.netpipe("gc").status(0).stdout_has("link vx10: removed");
        before.assert_same(&site.host.snapshot());
        site.netpipe(&line).status(0);
        // The nftables table is derived from the records, and the dry run prints no command for it.
        let rules = site.host.sh("nft list ruleset && nft flush ruleset");
        assert_eq!(rules.is_empty(), line.contains("--group"));
        by_hand.assert_same_kernel(&site.host.snapshot());
        site.netpipe("tunnel del vx10").status(0);
        before.assert_same_kernel(&site.host.snapshot());
    }
}

#[test]
fn tunnel_mtu_is_the_underlay_mtu_minus_the_overhead() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let add = |options: &str| {
        let line = format!("tunnel add vxlan vx10 --vni 10 {options} --json");
        let made = site.netpipe(line).status(0).stderr("").json();
        site.netpipe("tunnel del vx10").status(0);
        (made["mtu"].as_u64().unwrap(), made["local"].clone())
    };
    assert_eq!(add("--remote 192.0.2.2"), (1450, json!("192.0.1.2")));
    assert_eq!(add("--remote fd00:2::2"), (1430, json!("fd00:1::2")));
    site.host.sh("ip route add 192.0.3.0/24 via 192.0.1.1 mtu 1280");
    assert_eq!(add("--remote 192.0.3.2").0, 1230);
    site.host.sh("ip link set up0 mtu 1400");
    assert_eq!(add("--remote 192.0.2.2").0, 1350);
    assert_eq!(add("--local fd00:1::2").0, 1330);
    assert_eq!(add("--group 239.1.1.1 --dev up0").0, 1350);
    site.netpipe("tunnel add vxlan vx10 --vni 10 --remote 192.0.2.2 --mtu 1400")
        .status(0)
        .stderr_has(
            "packets of 1400 bytes will be fragmented on `up0`, whose MTU of 1400 leaves 1350 for \
             the tunnel",
        );
}

#[test]
fn netpipes_bridge_takes_the_tunnels_mtu_until_the_tunnel_is_deleted() {
    let Some(wan) = scene() else { return };
    let host = &wan.hosts[0].host;
    let netpipe = |line: &str| wan.hosts[0].netpipe(line);
    for options in ["", "--mtu 1490"] {
        let own = if options.is_empty() { 1500 } else { 1490 };
        netpipe(&format!("bridge add lan0 {options}")).status(0);
        let before = host.snapshot();
        netpipe(&format!("{VXLAN} --bridge lan0")).status(0).stderr("");
        assert_eq!(mtu(host, "lan0"), 1450);
        let narrow = "tunnel add vxlan vx11 --remote fd00:2::2 --vni 11 --bridge lan0";
        netpipe(narrow).status(0);
        assert_eq!(mtu(host, "lan0"), 1430);
        netpipe("check").status(0);
        // Delete the tunnel with the larger MTU first. The other one remembers the bridge's
        // original MTU.
        netpipe("tunnel del vx10").status(0);
        assert_eq!(mtu(host, "lan0"), 1430);
        netpipe("tunnel del vx11").status(0);
        assert_eq!(mtu(host, "lan0"), own);
        before.assert_same_kernel(&host.snapshot());
        netpipe("bridge del lan0").status(0);
    }
}

#[test]
fn bridge_ports_get_an_mtu_that_fits_the_tunnel() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    site.netpipe("bridge add lan0 --mtu 1500").status(0);
    site.host.add_container("blue");
    site.netpipe("attach netns:blue lan0 10.0.0.5/24 --host-ifname blue0").status(0);
    site.host.sh("ip link add port0 type veth peer name port1 && ip link set port0 master lan0");
    site.netpipe(format!("{VXLAN} --bridge lan0"))
        .status(0)
        .stderr_has("the MTU of `netns:blue` is now 1450");
    assert_eq!(mtu(&site.host, "blue0"), 1500);
    let inside = site.host.get_container("blue").sh("ip -o link show eth1");
    assert!(inside.contains(" mtu 1450 "), "{inside}");
    assert_eq!(site.netpipe("list --json").json()[0]["mtu"], 1450);
    site.netpipe("check").status(0);
    // The attachment records the requested MTU, but gets only as much as the tunnel allows.
    for verb in ["updated", "unchanged"] {
        site.netpipe("attach netns:blue lan0 10.0.0.5/24 --mtu 1500").status(0).stdout_has(verb);
    }
    assert_eq!(site.netpipe("list --json").json()[0]["mtu"], 1450);
    site.netpipe("bridge del lan0").status(3);
    site.netpipe("detach netns:blue").status(0);
    site.netpipe("bridge del lan0")
        .status(3)
        .stderr_has("the tunnel `vx10` is its port")
        .stderr_has("hint: remove that first: netpipe tunnel del vx10");
    site.netpipe("tunnel del vx10").status(0);
    assert_eq!(mtu(&site.host, "lan0"), 1500);
    site.netpipe("bridge del lan0").status(0);
}

#[test]
fn a_foreign_bridge_keeps_its_mtu() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    site.host.sh("ip link add lan9 type bridge && ip link set lan9 mtu 1490 up");
    site.netpipe(format!("{VXLAN} --bridge lan9")).status(0).stderr("");
    assert_eq!(mtu(&site.host, "lan9"), 1490);
    site.netpipe("tunnel del vx10").status(0);
    site.host.sh("ip link show lan9");
}

#[test]
fn a_vni_conflict_names_the_link_that_uses_the_vni() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let other = "tunnel add vxlan vx11 --remote 192.0.2.9 --vni 10";
    site.netpipe(VXLAN).status(0);
    site.netpipe(other)
        .status(3)
        .stderr_has(
            "VNI 10 on UDP port 4789 is already in use by the link `vx10`, which is a netpipe tunnel",
        )
        .stderr_has("hint: specify another --key or --vni, or remove that one: netpipe tunnel del vx10");
    // The same VNI on another UDP port is no conflict.
    site.netpipe(format!("{other} --port 4790")).status(0);
    site.netpipe("tunnel del vx11").status(0);
    site.host
        .command(other)
        .env("NETPIPE_STATE_DIR", site.host.directory().join("other"))
        .run()
        .status(3)
        .stderr_has("which is managed by netpipe with another state directory");
    // A recorded tunnel whose link is missing still conflicts, because a repair would recreate it.
    site.host.sh("ip link del vx10");
    site.netpipe(other)
        .status(3)
        .stderr_has("belongs to the tunnel `vx10`, which is recorded but missing");
    let file = site.host.directory().join("t.yaml");
    let text = "version: 1\ntunnels:\n  vx11: {kind: vxlan, remote: 192.0.2.9, vni: 10}\n";
    std::fs::write(&file, text).unwrap();
    site.netpipe(["apply", "-f", file.to_str().unwrap()].as_slice())
        .status(1)
        .stderr_has("belongs to the tunnel `vx10`");
    site.netpipe("tunnel del vx10").status(0);
    site.host.sh("ip link add mine type vxlan id 10 remote 192.0.2.9 dstport 4789");
    site.netpipe(other)
        .status(3)
        .stderr_has("is already in use by the link `mine`, which is not managed by netpipe")
        .stderr_has("ip link del mine");
}

#[test]
fn a_vni_conflict_names_a_link_in_a_container_too() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let blue = site.host.add_container("blue");
    // Like a Docker overlay network's link: created on the host, moved, and left behind.
    site.host.sh(&format!(
        "ip link add lost type vxlan id 10 remote 192.0.2.9 dstport 4789 && \
         ip link set lost netns {}",
        blue.netns_path()
    ));
    let before = site.host.snapshot();
    site.netpipe(VXLAN)
        .status(3)
        .stderr_has("the kernel already has `vx10` or VNI 10 on UDP port 4789")
        .stderr_has("hint: it is `lost` in the namespace `/run/netns/blue`");
    before.assert_same_kernel(&site.host.snapshot());
}

#[test]
fn a_udp_port_in_use_is_not_reported_as_a_mac_conflict() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    let bind = || std::net::UdpSocket::bind("0.0.0.0:4789").unwrap();
    let _socket = site.host.namespaces().run(bind);

    let run = site.netpipe(VXLAN).status(1).stderr_has("Address already in use");

    assert!(!run.err.contains("MAC address"), "{run:?}");
}

#[test]
fn foreign_tunnels_are_listed_and_left_alone() {
    let Some(wan) = scene() else { return };
    let site = &wan.hosts[0];
    site.host.sh("ip link add mine type vxlan id 7 remote 192.0.2.9 dstport 4789");
    let before = site.host.snapshot();
    let listed = site.netpipe("tunnel list --json").status(0).json();
    assert_eq!(listed[0]["name"], "mine");
    assert_eq!((&listed[0]["owned"], &listed[0]["vni"]), (&json!(false), &json!(7)));
    site.netpipe("tunnel del mine")
        .status(3)
        .stderr_has("it is not managed by netpipe, so it was not removed")
        .stderr_has("ip link del mine");
    site.netpipe("gc").status(0);
    before.assert_same_kernel(&site.host.snapshot());
}
