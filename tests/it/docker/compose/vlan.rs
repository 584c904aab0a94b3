//! vlan.yaml: the provider's tenants on one Open vSwitch bridge, whose daemon can do what the running kernel may
//! lack. tests/pages/trunk-site.sh has tenants on Linux bridges.

use super::project::{Project, import_image};
use crate::docker::engine::Engine;
use crate::support::ovs;

#[test]
fn tenants_on_open_vswitch_are_isolated() {
    let datapath = if ovs::has_kernel_datapath() { "" } else { "netdev" };
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    host.start_ovs();
    let project = Project::from_test_file(&engine, &host, "vlan", &["ovs.yaml"])
        .with_env("BRIDGE", "ovs:sw-tenants")
        .with_env("DATAPATH", datapath);
    project.compose_ok("up -d");
    for again in [false, true] {
        if again {
            project.compose_ok("restart -t 1");
        }
        project.assert_wired(4);
        let asks = |service: &str, address: &str| {
            let ping = format!("ping -q -c 1 -W 1 {address}");
            project.exec(service, &ping).code() == Some(0)
        };
        // Each tenant reaches its own containers both ways, and none of the other's.
        assert!(asks("acme-web", "10.60.0.11"));
        assert!(asks("emca-web", "10.60.0.12"));
        assert!(asks("acme-db", "10.60.0.10"));
        assert!(!asks("acme-web", "10.60.0.12"));
        assert!(!asks("emca-web", "10.60.0.11"));
    }
    let made = project.netpipe("compose list --json").json();
    let states: Vec<_> = made.as_array().unwrap().iter().collect();
    let bridges: usize =
        states.iter().filter(|one| one["made"].to_string().contains("bridge")).count();
    assert_eq!((states.len(), bridges), (2, 1), "{made}");
    project.compose_ok("down -t 1");
    project.assert_gone();
    project.assert_no_link("sw-tenants");
    assert_eq!(host.vsctl("list-br"), "");
}
