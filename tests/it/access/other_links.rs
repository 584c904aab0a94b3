//! A container's lists on its interfaces that have none of their own.

use super::scene::AccessFixture;
use crate::support::needs;

/// Wires `db` to the namespace `stranger`, as an engine would. The endpoint `side` is `db`'s end of
/// that wire.
fn add_foreign_link(scene: &mut AccessFixture) {
    let (db, stranger) = (scene.container("db"), scene.host.add_container("stranger"));
    scene.host.sh("ip link add side0 netns db type veth peer name side0 netns stranger");
    for (container, last) in [(&db, 5), (&stranger, 9)] {
        container.sh(&format!(
            "set -e; ip link set lo up; ip link set side0 up
            ip address add 172.20.0.{last}/24 dev side0; ip address add fd20::{last}/64 dev side0 nodad"
        ));
    }

    let ips = |texts: [&str; 2]| texts.map(|ip| ip.parse().unwrap());
    scene.add_addresses("side", db, ips(["172.20.0.5", "fd20::5"]));
    scene.add_endpoint("stranger", stranger, ips(["172.20.0.9", "fd20::9"]));
}

#[test]
fn lists_apply_to_an_interface_added_later_until_they_are_removed() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("api", "shop", &[]);
    scene.attach("db", "shop", &["--in", "80 from api", "--out", "none"]);
    add_foreign_link(&mut scene);
    let db = scene.container("db");
    scene.assert_reachability(
        "api db:80/tcp yes \n db api:80 yes \n db db:81 yes
         stranger side:80 no \n stranger side:ping no \n side stranger:80 no",
    );
    db.sh("nft list ruleset | nft --check --file -");
    let trace = scene.host.netpipe("trace netns:db 172.20.0.9");
    trace.stdout_has("on an interface outside its tenant");

    let inbound = "80 from 172.20.0.9 fd20::9, 81/udp from any, 81 from lan";
    scene.attach("db", "shop", &["--in", inbound, "--out", "lan:81, internet"]);
    scene.assert_reachability(
        "stranger side:80/tcp yes \n stranger side:81/udp yes \n stranger side:ping yes \n side stranger:81/tcp yes
         stranger side:81/tcp no \n side stranger:80 no",
    );

    let held = scene.open_connections("stranger side:80/tcp");
    scene.attach("db", "shop", &["--in", "none"]);
    held.assert_closed();

    scene.host.netpipe("check").status(0);
    db.sh("nft flush ruleset");
    scene.host.netpipe("check").status(1).stdout_has("netpipe-access-guard");
    scene.host.netpipe("check --repair").status(0);
    db.sh("ip link delete eth1");
    scene.host.netpipe("check --repair").status(0);
    scene.assert_reachability("db api:80 yes \n stranger side:80 no");

    scene.attach("db", "shop", &["--in", "any", "--out", "watch"]);
    assert_eq!(db.sh("nft list ruleset"), "");
    scene.attach("db", "shop", &["--in", "none"]);
    scene.host.netpipe("detach netns:db").status(0);
    assert_eq!(db.sh("nft list ruleset"), "");
    scene.assert_reachability("stranger side:80 yes \n side stranger:80 yes");
}

#[test]
fn default_lists_cover_foreign_links_and_own_lists_also_other_tenants() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.add_network("blog", &["--tenant", "other"]);
    scene.attach("guest", "blog", &[]);
    scene.attach("db", "shop", &[]);
    add_foreign_link(&mut scene);
    scene.assert_reachability("stranger side:80 yes");

    scene.add_network("shop", &["--in", "none", "--out", "none"]);
    let attach = "attach netns:db net:blog 10.2.0.50/24 fd00:2::50/64";
    scene.host.netpipe(attach).status(0);
    let ips = ["10.2.0.50", "fd00:2::50"].map(|ip| ip.parse().unwrap());
    scene.add_addresses("second", scene.container("db"), ips);
    scene.assert_reachability("guest second:80 yes \n stranger side:80 no \n side stranger:80 no");

    scene.attach("db", "shop", &["--in", "none", "--out", "none"]);
    scene.assert_reachability(
        "second guest:80 yes    # `out` is only for what leaves the tenant
         guest second:80 no \n second world:80 no \n stranger side:80 no \n side stranger:80 no",
    );
    scene.host.netpipe("check").status(0);

    scene.host.netpipe(format!("{attach} --in guest")).status(0);
    scene.assert_reachability("guest second:80/tcp yes \n stranger side:80 no");
    scene.host.netpipe("check").status(0);

    scene.attach("db", "shop", &["--in", "any", "--out", "any"]);
    scene.assert_reachability("side stranger:80 yes \n stranger side:80 no");
    scene.host.netpipe("detach netns:db eth2").status(0);
    scene.assert_reachability("stranger side:80 yes");
}

#[test]
fn lists_stay_enforced_while_their_interface_is_missing() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.add_network("blog", &["--tenant", "other"]);
    scene.attach("db", "shop", &["--in", "none", "--out", "none"]);
    add_foreign_link(&mut scene);
    let attach = "attach netns:db net:blog 10.2.0.50/24 fd00:2::50/64";
    scene.host.netpipe(attach).status(0);

    scene.container("db").sh("ip link delete eth1");
    scene.host.netpipe("detach netns:db eth2").status(0);
    scene.assert_reachability("stranger side:80 no \n side stranger:80 no");

    scene.host.netpipe("detach netns:db").status(0);
    scene.assert_reachability("stranger side:80 yes");
}

#[test]
fn an_ambiguous_list_is_refused_with_both_spellings() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.ensure_container("db", "shop");
    let list = ["--in", "80 from api, backup"];

    let attach = scene.host.netpipe(&scene.attach_args("db", "shop", &list)[..]);
    let add = scene.host.netpipe(&["network", "add", "shop", list[0], list[1]][..]);
    let file = "networks: {shop: {tenant: acme, in: [80 from api, backup]}}";
    let apply = scene.host.command("apply -f -").stdin_text(file).run();
    for run in [attach, add, apply] {
        let run = run.status(2).stderr_has("`80 from api backup`");
        run.stderr_has("`backup, 80 from api`");
    }
}

#[test]
fn internet_entry_excludes_host_subnets_and_own_vpn_link_is_unfiltered() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.host.sh("ip address add 198.18.0.10/24 dev lo");
    scene.attach("db", "shop", &["--out", "internet"]);
    add_foreign_link(&mut scene);
    let db = scene.container("db");
    db.sh("set -e; ip route add 198.18.0.0/15 dev side0
        ip tuntap add tap0 mode tap; ip link set tap0 up; ip route add 10.99.0.0/24 dev tap0");

    // A rule that drops a datagram makes its sender fail.
    let may_send = |ip| db.try_sh(&format!("bash -c 'echo >/dev/udp/{ip}/53'")).code() == Some(0);
    let ips = ["198.19.0.1", "198.18.0.77", "172.20.0.9", "10.99.0.1"];
    assert_eq!(ips.map(may_send), [true, false, false, true]);
    scene.host.netpipe("check").status(0);
}
