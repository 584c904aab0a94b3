//! Checks, repairs and cleans up the ports that are published on every host of a fabric.
//!
//! A *fabric* is a group of hosts joined by tunnels and a shared database, the store. With the
//! label `netpipe.publish: fabric:443:8000`, a container becomes a *backend* of port 443 on all of
//! them, and a *claim* in the store reserves that port for its service.
//!
//! Three things can go wrong. The store may have lost the claim, which a repair writes again. A
//! program on this host may be using the port, which only the user can change. And a claim may have
//! outlived its last backend, in which case it is removed. The ports' nftables rules are not
//! handled here, but with NAT and the routers.

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, PruneReport, ReconciledObject, ReconciledObjects, WatchKey,
    box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_attach::fabric_port;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::ports::fabric_ports;

struct FabricPortsObject;

pub(super) fn list_object_if_ports_exist(ctx: &Context) -> Result<ReconciledObjects> {
    Ok(box_as_reconciled_objects(
        fabric_ports::has_fabric_ports(ctx)?.then_some(Ok(FabricPortsObject)),
    ))
}

impl ReconciledObject for FabricPortsObject {
    fn label(&self) -> String {
        "ports on every host".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({ "fabric_ports": true })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let backends = port_claims::find_backends_missing_claims(checker.ctx)?;
        let lines = backends
            .iter()
            .map(port_claims::describe_attachment)
            .map(|backend| format!("the store does not have a port of {backend}"))
            .collect();
        let mut diff = ObjectDiff::from_lines(lines);

        for conflict in fabric_ports::find_ports_taken_on_this_host(checker.ctx)? {
            diff.lines.push(conflict.to_string());
            diff.remedy.get_or_insert(DriftRemedy::FreePort);
        }
        Ok(diff)
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        fabric_port::restore_lost_port_claims(ctx)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        vec![WatchKey::Firewall]
    }
}

/// Removes the fabric-wide ports that have no backend on any host.
pub(super) fn remove_ports_without_backends(ctx: &Context, report: &mut PruneReport) {
    let unused = match fabric_port::release_and_close_unused_ports(ctx) {
        Ok(unused) => unused,
        Err(error) => {
            report.errors.push(error.with_prefix("ports on every host"));
            return;
        }
    };

    for range in &unused.to_record().ports {
        let protocol = range.protocol;
        let service = &range.service;
        let ports = match (range.ports.start(), range.ports.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        report.actions.push(format!(
            "port {ports}/{protocol} of service {service}: closed, no backend has it"
        ));
    }
}
