//! The ports that every host opens: their record, and their conflicts on this host. NAT and the routers have the rest.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Pruned, Remedy, Topic, objects};
use netpipe_attach::check::Checker;
use netpipe_attach::fabric_port;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::ports::every_host;

struct Ports;

pub(super) fn all(ctx: &Context) -> Result<Objects> {
    Ok(objects(every_host::exist(ctx)?.then_some(Ok(Ports))))
}

impl Object for Ports {
    fn label(&self) -> String {
        "ports on every host".into()
    }

    fn fields(&self) -> Value {
        json!({ "fabric_ports": true })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let lost = port_claims::unclaimed(checker.ctx)?;
        let lost = lost.iter().map(port_claims::describe);
        let mut diff = Diff::of(Vec::from_iter(
            lost.map(|it| format!("the store does not have a port of {it}")),
        ));
        for conflict in every_host::conflicts(checker.ctx)? {
            diff.lines.push(conflict.to_string());
            diff.remedy.get_or_insert(Remedy::FreePort);
        }
        Ok(diff)
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        fabric_port::give_back(ctx)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        vec![Topic::Firewall]
    }
}

/// Removes the ports without a backend on any host.
pub(super) fn collect(ctx: &Context, pruned: &mut Pruned) {
    match fabric_port::remove_unused(ctx) {
        Ok(unused) => pruned.done.extend(unused.record().ports.iter().map(|one| {
            let (protocol, service) = (one.protocol, &one.service);
            let ports = match (one.ports.start(), one.ports.end()) {
                (first, last) if first == last => first.to_string(),
                (first, last) => format!("{first}-{last}"),
            };
            format!("port {ports}/{protocol} of service {service}: closed, no backend has it")
        })),
        Err(error) => pruned.errors.push(error.while_doing("ports on every host")),
    }
}
