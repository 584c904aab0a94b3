//! The backends of this host.

use std::collections::BTreeMap;

use super::desired::{BackendOwnerHash, BackendsByFrontend, Frontend};
use crate::managed_network::TenantNameAndManagedNetworks;
use crate::mesh::services::MeshBackend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, IfName};
use netpipe_sys::firewall::IpFamily;

/// The port of a backend that gets new connections if that port exists and its host is not drained. The phase of the
/// record does not count, so that an attach has its backend in force when it ends.
pub(super) fn router_port_if_healthy(record: &AttachmentRecord) -> Option<&IfName> {
    let is_healthy = record.backend.as_ref()?.health == BackendHealth::Healthy && !record.detaching;
    record.router_port.as_ref().filter(|_| is_healthy)
}

/// Attachments of one tenant, each with whether it gets new connections.
pub(super) type BackendsWithEligibility<'r> = [(&'r AttachmentRecord, bool)];

/// Adds the backends to their service addresses, and to their ports that every host opens.
pub(super) fn add_to_frontends(fronts: &mut BackendsByFrontend, all: &BackendsWithEligibility<'_>) {
    for (record, is_in) in all.iter().filter(|(record, _)| !record.detaching) {
        let Some(offer) = MeshBackend::from_record(record) else {
            continue;
        };
        offer
            .frontends()
            .for_each(|front| fronts.add_frontend(front));
        if *is_in {
            fronts.add_backend(
                BackendOwnerHash::for_local_attachment(record),
                offer.dnat_targets(),
            );
        }
    }
}

/// Adds the backends to the ports that they share on this host. The port of the uplink depends on all that the host
/// has `published`.
pub(super) fn add_to_shared_port_frontends(
    fronts: &mut BackendsByFrontend,
    tenant: TenantNameAndManagedNetworks<'_>,
    published: &[AttachmentRecord],
    all: &BackendsWithEligibility<'_>,
) {
    let serving = all.iter().filter(|(_, is_in)| *is_in);
    let holders = BTreeMap::from_iter(
        serving.map(|(it, _)| (&it.owner, BackendOwnerHash::for_local_attachment(it))),
    );
    let shared = tenant
        .served
        .build_port_forwards(published)
        .shared
        .remove(tenant.name);
    for (owner, forward) in shared.unwrap_or_default() {
        let front = Frontend::Port(
            IpFamily::from_ip(forward.to.ip()),
            forward.transport,
            forward.port,
        );
        fronts.add_frontend(front);
        if let Some(holder) = holders.get(&owner) {
            fronts.add_backend(*holder, [(front, forward.to)]);
        }
    }
}

/// The host's attachments with published ports, if one of these is a backend with such a port.
pub(super) fn read_port_publishing_attachments(
    ctx: &Context,
    all: &[AttachmentRecord],
) -> Result<Vec<AttachmentRecord>> {
    let shares = |it: &AttachmentRecord| it.backend.is_some() && !it.publish.is_empty();
    if all.iter().any(shares) {
        ctx.registry()?.attachments_publishing_ports()
    } else {
        Ok(Vec::new())
    }
}
