//! vlan.yaml: the provider's tenants on one Open vSwitch bridge, whose daemon can do what the running kernel may
//! lack. tests/pages/site.sh has tenants on Linux bridges.

use super::project::{Project, import_image};
use crate::docker::engine::Engine;
use crate::support::ovs;

#[test]
fn tenants_on_an_open_vswitch_never_meet() {
    let datapath = if ovs::in_kernel() { "" } else { "netdev" };
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    host.start_ovs();
    let project = Project::of_test(&engine, &host, "vlan", &["ovs.yaml"])
        .with("BRIDGE", "ovs:sw-tenants")
        .with("DATAPATH", datapath);
    project.does("up -d");
    for again in [false, true] {
        if again {
            project.does("restart -t 1");
        }
        project.is_wired(4);
        let asks = |service: &str, address: &str| {
            let ping = format!("ping -q -c 1 -W 1 {address}");
            project.exec(service, &ping).code() == Some(0)
        };
        // Each tenant reaches its own, both ways, and nobody of the other's.
        assert!(asks("acme-web", "10.60.0.11"));
        assert!(asks("emca-web", "10.60.0.12"));
        assert!(asks("acme-db", "10.60.0.10"));
        assert!(!asks("acme-web", "10.60.0.12"));
        assert!(!asks("emca-web", "10.60.0.11"));
    }
    let made = project.netpipe("compose list --json").json();
    let states: Vec<_> = made.as_array().unwrap().iter().collect();
    let bridges: usize = states
        .iter()
        .filter(|one| one["made"].to_string().contains("bridge"))
        .count();
    assert_eq!((states.len(), bridges), (2, 1), "{made}");
    project.does("down -t 1");
    project.is_gone();
    project.has_no("sw-tenants");
    assert_eq!(host.vsctl("list-br"), "");
}
