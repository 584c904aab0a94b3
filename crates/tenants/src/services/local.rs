//! The backends of this host.

use std::collections::BTreeMap;

use super::wanted::{Front, Fronts, Holder};
use crate::mesh::services::MeshBackend;
use crate::served::ServedTenant;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Health, IfName};
use netpipe_sys::firewall::Family;

/// The port of a backend that gets new connections if that port exists and its host is not drained. The phase of the
/// record does not count, so that an attach has its backend in force when it ends.
pub(super) fn port_if_healthy(record: &AttachmentRecord) -> Option<&IfName> {
    let is_healthy = record.backend.as_ref()?.health == Health::Healthy && !record.detaching;
    record.router_port.as_ref().filter(|_| is_healthy)
}

/// Attachments of one tenant, each with whether it gets new connections.
pub(super) type Judged<'r> = [(&'r AttachmentRecord, bool)];

/// Adds the backends to their service addresses, and to their ports that every host opens.
pub(super) fn add(fronts: &mut Fronts, all: &Judged<'_>) {
    for (record, is_in) in all.iter().filter(|(record, _)| !record.detaching) {
        let Some(offer) = MeshBackend::of(record) else {
            continue;
        };
        offer.fronts().for_each(|front| fronts.open(front));
        if *is_in {
            fronts.add(Holder::local(record), offer.targets());
        }
    }
}

/// Adds the backends to the ports that they share on this host. The port of the uplink depends on all that the host
/// has `published`.
pub(super) fn add_shared(
    fronts: &mut Fronts,
    tenant: ServedTenant<'_>,
    published: &[AttachmentRecord],
    all: &Judged<'_>,
) {
    let serving = all.iter().filter(|(_, is_in)| *is_in);
    let holders = BTreeMap::from_iter(serving.map(|(it, _)| (&it.owner, Holder::local(it))));
    let shared = tenant.served.forwards(published).shared.remove(tenant.name);
    for (owner, forward) in shared.unwrap_or_default() {
        let front = Front::Port(Family::of(forward.to.ip()), forward.transport, forward.port);
        fronts.open(front);
        if let Some(holder) = holders.get(&owner) {
            fronts.add(*holder, [(front, forward.to)]);
        }
    }
}

/// The host's attachments with published ports, if one of these is a backend with such a port.
pub(super) fn published(ctx: &Context, all: &[AttachmentRecord]) -> Result<Vec<AttachmentRecord>> {
    let shares = |it: &AttachmentRecord| it.backend.is_some() && !it.publish.is_empty();
    match all.iter().any(shares) {
        true => ctx.registry()?.published(),
        false => Ok(Vec::new()),
    }
}
