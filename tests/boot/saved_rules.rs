//! A recent nft loads each of netpipe's tables from its own listing. It loads a file in full or not at all, so one
//! unreadable rule would leave a host without its firewall. `it::links::vlan_tracking` has the table that needs VLANs.

use crate::machine::{Addressing, Machine, NetworkConfigTool};

const TABLES: &str = "access access-guard dns dns-guard docker-dns exit fabric host host-gateway ingress nat neighbours \
    no-fallback port-end0 resolver router services";

#[test]
fn every_table_can_be_saved_and_loaded() {
    let machine = Machine::start();
    machine.configure_eth0(NetworkConfigTool::Networkd, Addressing::Static);
    machine.sh("images && netpipe setup");
    machine.write("/run/saved_rules.sh", include_str!("saved_rules.sh"));

    let loaded = machine.run_slow("bash /run/saved_rules.sh").status(0).out;
    for table in TABLES.split(' ').map(|name| format!("netpipe-{name}")) {
        assert!(loaded.split_whitespace().any(|it| it == table), "no {table} in:\n{loaded}");
    }
    assert!(loaded.contains("netpipe-tunnels-"), "{loaded}");
}
