//! Access lists that commands and files change take effect: on this host, on other hosts, and after
//! a restore.

use std::fs;

use super::scene::AccessFixture;
use crate::fabric::scene::{self as fabric, FAILOVER_TIMEOUT, TenantContainer};
use crate::support::needs;
use crate::support::poll::until_within;

#[test]
fn enforced_lists_match_those_reported_after_apply_or_a_failed_command() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    for name in ["db", "api", "web"] {
        scene.attach(name, "shop", &[]);
    }
    let held = scene.open_connections("api db:80/tcp");
    let file = "version: 1
networks: {shop: {tenant: acme, subnet: [10.1.0.0/24, 'fd00:1::/64'], in: none, out: [lan]}}
attachments: {'netns:db': {link: 'net:shop', in: [80 from api, 81 from web]}}";
    scene.host.command("apply -f -").stdin_text(file).run().status(0);
    held.assert_alive();

    for line in ["attach netns:db net:shop --in any", "network add shop --in any --out any"] {
        scene.host.command(line).inject_fault("fail:1").run().status(1);
    }
    scene.attach("db", "shop", &["--publish", "8080:80"]);
    scene.assert_reachability(
        "api db:80/tcp yes \n web db:81/tcp yes \n web db:80 no \n lan host:8080/tcp no
         db web:80 no \n web lan:80 yes \n web world:80 no",
    );
    scene.add_network("shop", &["--no-in", "--no-out"]);
    scene.assert_reachability("db web:80 yes \n web world:80 yes \n web db:80 no");
}

#[track_caller]
fn comes_to_be_denied(from: &TenantContainer, to: &TenantContainer) {
    until_within(FAILOVER_TIMEOUT, "the connection is still allowed", || {
        to.ips.iter().all(|ip| from.query_responder_name(*ip).is_none())
    });
}

#[test]
fn default_list_applies_on_all_hosts_and_survives_a_restore() {
    if !needs("nftables") {
        return;
    }
    let scene = fabric::FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let [one, two, far] =
        [(1, 5), (1, 6), (2, 7)].map(|(host, last)| scene.start_container(host, "acme", last));
    two.assert_reaches(&far);
    scene.run_until_ok(1, "network add acme --in acme-5");
    comes_to_be_denied(&two, &far);
    one.assert_reaches(&far);

    let file = scene.host(1).directory().join("fabric.backup");
    scene.run_until_ok(1, &format!("fabric backup {}", file.display()));
    scene.kill_host_processes(1);
    fs::remove_dir_all(scene.fabric_file_path(1, "member")).unwrap();
    scene.netpipe(1, format!("fabric restore {}", file.display())).status(0);
    scene.start_agent(1);
    scene
        .run_until_ok(1, "kv get /netpipe/v1/networks/acme")
        .stdout_has(r#"{"version":2,"#)
        .stdout_has(r#""in":"acme-5""#);
    one.assert_reaches(&far);
    assert_eq!(two.query_responder_name(far.ips[0]), None);

    scene.run_until_ok(2, "network add acme --no-in");
    far.assert_reaches(&two);
}
