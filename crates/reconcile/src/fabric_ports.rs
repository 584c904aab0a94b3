//! Checks, repairs and cleans up the ports that are published on every host of a fabric.
//!
//! A *claim* in the store reserves such a port for its service. A repair writes a lost claim again,
//! and a claim that has outlived its last backend is removed. Only the user can free a port that a
//! program on this host is using. The ports' nftables rules are handled with NAT and the routers.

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
