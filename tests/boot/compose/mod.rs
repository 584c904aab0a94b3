//! A Compose project works on a tenant as it does on Docker's bridge, and the manual is true.
//!
//! `observe.sh` runs one project in three placements and prints what its applications see. [`judge`] compares
//! that with the table of differences in docs/reference-compose.md, and [`page`] runs the commands of
//! docs/compose-networks.md. They share three machines.
//!
//! Each row of the table needs a `differs` and a `workaround` probe, so an undocumented difference or an outdated row
//! fails. Add a probe to `project/inside.sh` if it runs in a container, and otherwise to `observe.sh`. A probe retries
//! for two minutes; set `PATIENCE=10` while you debug.

mod judge;
mod page;
mod scene;

use std::{fs, thread};

use judge::{DifferencesTable, Placement};
use scene::ComposeFixture;

use crate::checkout::repo_root;

#[test]
fn a_project_differs_from_dockers_bridge_only_as_the_page_says() {
    let text = fs::read_to_string(repo_root().join("docs/compose-networks.md")).unwrap();
    let reference = fs::read_to_string(repo_root().join("docs/reference-compose.md")).unwrap();
    let table = DifferencesTable::parse(&reference);
    let scene = ComposeFixture::start();
    let [h1, h2, h3] = &scene.hosts;
    let observe = |placement, hosts: &[_]| (placement, scene.run_probes(placement, &table, hosts));
    let (on_one_host, on_three_hosts) = page::split_walkthrough(&text);

    let (bridge, tenant) = thread::scope(|scope| {
        // netpipe has never run on this host, so it cannot have changed what Docker does.
        let bridge = scope.spawn(|| observe(Placement::Bridge, &[h2]));
        let tenant = scope.spawn(|| {
            h3.sh("netpipe setup");
            observe(Placement::Tenant, &[h3])
        });
        page::run_code_blocks(on_one_host, &scene.hosts);
        (bridge.join().unwrap(), tenant.join().unwrap())
    });
    page::run_code_blocks(page::fabric_join_section(), &scene.hosts);
    page::run_code_blocks(on_three_hosts, &scene.hosts);
    let fabric = observe(Placement::Fabric, &[h1, h2, h3]);

    let probes = bridge.1.lines().count();
    let faults = table.find_mismatches(&[bridge, tenant, fabric]);
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(probes > 160, "only {probes} probes have run");
    for host in &scene.hosts {
        host.until("netpipe check");
        host.assert_no_failed_units();
    }
}
