//! GRE and Geneve tunnels: the kernel gets the requested parameters, and conflicts are explained,
//! although the kernel reports only that a tunnel exists.

use crate::support::needs;
use crate::support::wan::Wan;

#[test]
fn dry_run_commands_create_the_same_tunnel() {
    let all = ["gre", "gretap", "ip6gre", "ip6gretap", "geneve"];
    if !all.into_iter().all(needs) {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    // Owner marks name the store, so create one first.
    site.netpipe("gc").status(0);
    let before = site.host.snapshot();
    for (options, kernel) in [
        (
            "gre tun1 --remote 192.0.2.2 --key 7 --tos 0x10 --address 10.255.0.1/32 \
             --route 10.2.0.0/24 --route fd12::/64",
            "gre remote 192.0.2.2 local 192.0.1.2 ttl 64 tos 0x10 ikey 0.0.0.7 okey 0.0.0.7",
        ),
        (
            "gre tun1 --remote fd00:2::2 --dev up0 --tos inherit",
            "ip6gre remote fd00:2::2 local fd00:1::2 dev up0 hoplimit 64 encaplimit none",
        ),
        (
            "gretap tun1 --remote 192.0.2.2 --bridge br0 --ttl inherit",
            "gretap remote 192.0.2.2 local 192.0.1.2 ttl inherit",
        ),
        (
            "ip6gretap tun1 --remote fd00:2::2 --key 4294967295 --tos 32 --bridge br0",
            "ip6gretap remote fd00:2::2 local fd00:1::2 hoplimit 64 encaplimit none",
        ),
        (
            "geneve tun1 --remote fd00:2::2 --vni 16777215 --ttl inherit --bridge br0",
            "geneve id 16777215 remote fd00:2::2 ttl inherit",
        ),
    ] {
        let line = format!("tunnel add {options}");
        let run = site.netpipe(format!("{line} --dry-run")).status(0);
        before.assert_same(&site.host.snapshot());
        site.host.sh(&format!("set -e\n{}", run.out));
        let by_hand = (site.host.snapshot(), details(&site.host));
        site.netpipe("gc").status(0).stdout_has("link tun1: removed");
        before.assert_same(&site.host.snapshot());
        site.netpipe(&line).status(0);
        site.netpipe(&line).status(0).stdout_has("there already");
        site.netpipe("check").status(0);
        // The nftables table is derived from the records, and the dry run prints no command for it.
        site.host.sh("nft flush ruleset");
        by_hand.0.assert_same_kernel(&site.host.snapshot());
        assert_eq!(details(&site.host), by_hand.1);
        assert!(by_hand.1.contains(kernel), "{kernel}\n{}", by_hand.1);
        site.netpipe("tunnel del tun1").status(0);
        before.assert_same_kernel(&site.host.snapshot());
    }
}

/// The tunnel's parameters as `ip -d link` prints them, without those that vary between runs.
fn details(host: &crate::support::Host) -> String {
    let all = host.sh("ip -d link show tun1");
    let line = all.lines().find(|line| line.contains("remote") && !line.contains("link/")).unwrap();
    line.trim().to_owned()
}

#[test]
fn a_second_tunnel_with_the_same_key_and_endpoints_is_refused() {
    if !needs("gretap") || !needs("geneve") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    site.netpipe("tunnel add gretap one --remote 192.0.2.2 --key 7").status(0);
    site.netpipe("tunnel add gretap two --remote 192.0.2.2 --key 7")
        .status(3)
        .stderr_has("key 7 between these ends is already in use by the link `one`")
        .stderr_has(
            "hint: specify another --key or --vni, or remove that one: netpipe tunnel del one",
        );
    site.netpipe("tunnel add gretap two --remote 192.0.2.2 --key 8").status(0);
    site.netpipe("tunnel add gretap three --remote 192.0.2.3 --key 7").status(0);
    site.netpipe("tunnel add geneve gnv1 --remote 192.0.2.2 --vni 7").status(0);
    site.netpipe("tunnel add geneve gnv2 --remote 192.0.2.2 --vni 7")
        .status(3)
        .stderr_has("VNI 7 on UDP port 6081 is already in use by the link `gnv1`");
    site.netpipe("tunnel peer add one 192.0.3.2")
        .status(2)
        .stderr_has("a gretap tunnel without a bridge has no peers");
    // A tunnel that was created here and moved into a container still conflicts.
    let blue = site.host.add_container("blue");
    site.host.sh(&format!(
        "ip link add lost type gretap local 192.0.1.2 remote 192.0.2.9 key 9 && \
         ip link set lost netns {}",
        blue.netns_path()
    ));
    site.netpipe("tunnel add gretap four --remote 192.0.2.9 --key 9")
        .status(3)
        .stderr_has("hint: it is `lost` in the namespace `/run/netns/blue`");
}

#[test]
fn routes_and_addresses_are_checked_and_repaired() {
    if !needs("gre") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    let line = "tunnel add gre tun1 --remote 192.0.2.2 --address 10.255.0.1/32 \
                --route 10.2.0.0/24";
    site.netpipe(line)
        .status(0)
        .stderr_has("IP forwarding is off on this host")
        .stderr_has("sysctl -w net/ipv4/ip_forward=1");
    let good = site.host.snapshot();
    for (damage, says) in [
        ("ip route del 10.2.0.0/24", "the route to 10.2.0.0/24 is missing"),
        ("ip address del 10.255.0.1/32 dev tun1", "address 10.255.0.1/32 is missing"),
        ("ip link set tun1 down", "`tun1` is down"),
        ("ip link del tun1", "the link `tun1` is missing"),
        (
            "ip link set tun1 type gre remote 192.0.2.3 local 192.0.1.2 ttl 64",
            "the endpoints of link `tun1` differ from the record",
        ),
    ] {
        site.host.sh(damage);
        site.netpipe("check").status(1).stdout_has(says);
        site.netpipe("check --repair").status(0);
        good.assert_same_kernel(&site.host.snapshot());
    }
    // A foreign route is not taken over.
    site.netpipe("tunnel del tun1").status(0);
    site.host.sh("ip route add 10.2.0.0/24 dev up0");
    let before = site.host.snapshot();
    site.netpipe(line).status(3).stderr_has("the host already has a route to 10.2.0.0/24");
    before.assert_same_kernel(&site.host.snapshot());
}

#[test]
fn kernel_fallback_tunnels_are_not_listed_and_cannot_be_deleted() {
    if !needs("gretap") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let site = &wan.hosts[0];
    site.netpipe("tunnel add gretap far --remote 192.0.2.2 --bridge br0").status(0);
    site.host.sh("ip link show gre0");
    let stats = site.netpipe("stats").status(0).stdout_has("far");
    stats.stdout_lacks("gre0").stdout_lacks("erspan0");
    for line in ["tunnel add gre gre0 --remote 192.0.2.2", "tunnel del gre0"] {
        let refused = site.netpipe(line).status(3).stderr_has("kernel");
        assert!(!refused.err.contains("ip link del"), "{refused:?}");
    }
}
