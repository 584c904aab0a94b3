//! Adds this host's backends to the load balancing of a tenant's router. A frontend is added even
//! if none of its backends is eligible for new connections, so that its clients are refused.

use std::collections::BTreeMap;

use super::desired::{BackendOwnerHash, BackendsByFrontend, Frontend};
use crate::managed_network::TenantNetworksView;
use crate::mesh::services::MeshBackend;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, IfName};
use netpipe_sys::firewall::IpFamily;

/// Returns the name of a backend's link in the router, or `None` if the backend is unhealthy or
/// detaching.
///
/// The backend gets new connections if that link exists, unless the host is drained for
/// maintenance. An attach that is still in progress counts too, so that the backend is already
/// active when the attach completes.
pub(super) fn router_ifname_if_backend_healthy(record: &AttachmentRecord) -> Option<&IfName> {
    if record.backend.as_ref()?.health != BackendHealth::Healthy || record.detaching {
        return None;
    }
    record.router_port.as_ref()
}

/// Attachments of one tenant, each paired with whether it should get new connections.
pub(super) type BackendEligibilityList<'r> = [(&'r AttachmentRecord, bool)];

pub(super) fn add_to_frontends(
    frontends: &mut BackendsByFrontend,
    backends: &BackendEligibilityList<'_>,
) {
    for (record, is_eligible) in backends.iter().filter(|(record, _)| !record.detaching) {
        let Some(backend) = MeshBackend::from_record(record) else {
            continue;
        };
        for frontend in backend.frontends() {
            frontends.add_frontend(frontend);
        }
        if *is_eligible {
            frontends.add_backend(
                BackendOwnerHash::for_local_attachment(record),
                backend.dnat_targets(),
            );
        }
    }
}

/// Adds the local backends to the frontends of the host ports that they share.
///
/// `published` must list all of the host's attachments with published ports, because together they
/// determine the port numbers that the host forwards to on the router.
pub(super) fn add_to_shared_port_frontends(
    frontends: &mut BackendsByFrontend,
    tenant: TenantNetworksView<'_>,
    published: &[AttachmentRecord],
    backends: &BackendEligibilityList<'_>,
) {
    let serving = backends.iter().filter(|(_, is_eligible)| *is_eligible);
    let owner_hashes = BTreeMap::from_iter(
        serving.map(|(record, _)| (&record.owner, BackendOwnerHash::for_local_attachment(record))),
    );
    let shared =
        tenant.managed_networks.build_port_forwards(published).backends.remove(tenant.name);

    for (owner, forward) in shared.unwrap_or_default() {
        let frontend =
            Frontend::Port(IpFamily::from_ip(forward.to.ip()), forward.transport, forward.port);
        frontends.add_frontend(frontend);
        if let Some(owner_hash) = owner_hashes.get(&owner) {
            frontends.add_backend(*owner_hash, [(frontend, forward.to)]);
        }
    }
}

/// Returns the host's attachments with published ports if any of `records` is a backend with a
/// published port, and otherwise an empty list.
pub(super) fn read_port_publishing_attachments(
    ctx: &Context,
    records: &[AttachmentRecord],
) -> Result<Vec<AttachmentRecord>> {
    let is_publishing_backend =
        |record: &AttachmentRecord| record.backend.is_some() && !record.publish.is_empty();
    if records.iter().any(is_publishing_backend) {
        ctx.registry()?.attachments_publishing_ports()
    } else {
        Ok(Vec::new())
    }
}
