//! Compares requested ports with those that this host's attachments publish.

use crate::fabric_port::may_share_host_port;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::ServiceId;
use netpipe_spec::{PortIndex, PortMapping, PortProtocol};
use netpipe_tenants::mesh::port_claims;

/// A requested host port that an attachment publishes, and does not share.
pub(crate) struct PortClash<'r> {
    record: &'r AttachmentRecord,
    port: u16,
    protocol: PortProtocol,
}

/// Returns a clash with the first of `records` that publishes one of `ports`. Ignores ports that may
/// be shared with other backends of `service`.
pub(crate) fn find_port_clash<'r>(
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Option<PortClash<'r>> {
    let requested: PortIndex = ports.iter().collect();
    for record in records {
        let other_service = record.id_of_service_owning_published_ports();
        for other in &record.publish {
            let clash = requested.find_conflicts(*other).find(|conflict| {
                has_ip_family_of_port_mapping(record, &conflict.mapping)
                    && !may_share_host_port(
                        &conflict.mapping,
                        service,
                        other,
                        other_service.as_ref(),
                    )
            });
            if let Some(conflict) = clash {
                return Some(PortClash { record, port: conflict.port, protocol: other.protocol });
            }
        }
    }
    None
}

/// Removes the ports that the attachment publishes, with no exception for sharing within a service.
pub(crate) fn exclude_ports_published_by_attachment(
    ports: &mut Vec<PortMapping>,
    record: &AttachmentRecord,
) {
    let published: PortIndex = record.publish.iter().collect();
    ports.retain(|port| {
        !(has_ip_family_of_port_mapping(record, port) && published.conflicts_with(port))
    });
}

/// Returns whether the attachment has an address of the mapping's IP family, without which it
/// publishes nothing there. A mapping without a host address matches every attachment.
fn has_ip_family_of_port_mapping(record: &AttachmentRecord, mapping: &PortMapping) -> bool {
    mapping.address.is_none()
        || record.addresses.iter().any(|address| mapping.covers_ip_family(address.is_ipv6()))
}

/// Rejects ports that one of `others` publishes, unless that attachment may share them as a backend
/// of `service`.
pub(crate) fn reject_ports_of_other_attachments<'r>(
    ctx: &Context,
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    others: impl IntoIterator<Item = &'r AttachmentRecord>,
) -> Result<()> {
    match find_port_clash(ports, service, others) {
        Some(clash) => Err(port_clash_error(ctx, ports, service, &clash)),
        None => Ok(()),
    }
}

/// The ports of this host's attachments, for checking many requests against them.
pub struct PublishedPorts<'r> {
    records: &'r [AttachmentRecord],
    index: PortIndex<&'r AttachmentRecord>,
}

impl<'r> PublishedPorts<'r> {
    pub fn new(records: &'r [AttachmentRecord]) -> Self {
        let mut index = PortIndex::default();
        for record in records {
            for &mapping in &record.publish {
                index.insert(mapping, record);
            }
        }
        Self { records, index }
    }

    /// Rejects ports that an attachment other than `own_id` publishes, unless it may share them as a
    /// backend of `service`.
    pub fn reject_ports_of_others(
        &self,
        ctx: &Context,
        own_id: Option<&AttachmentId>,
        ports: &[PortMapping],
        service: Option<&ServiceId>,
    ) -> Result<()> {
        let is_other = |record: &&AttachmentRecord| Some(&record.owner) != own_id;
        for mapping in ports {
            let Some(conflict) = self.index.find_conflicts(*mapping).find(|conflict| {
                let other_service = conflict.owner.id_of_service_owning_published_ports();
                !may_share_host_port(mapping, service, &conflict.mapping, other_service.as_ref())
            }) else {
                continue;
            };

            let record = conflict.owner;
            if !is_other(&record) || !has_ip_family_of_port_mapping(record, mapping) {
                // This port is no obstacle, but in the index it may hide one that is.
                let others = self.records.iter().filter(is_other);
                return reject_ports_of_other_attachments(ctx, ports, service, others);
            }
            let clash = PortClash { record, port: conflict.port, protocol: mapping.protocol };
            return Err(port_clash_error(ctx, ports, service, &clash));
        }
        Ok(())
    }
}

pub(crate) fn port_in_use_error(port: u16, protocol: PortProtocol, user: &str) -> Error {
    Error::conflict(format!("port {port}/{protocol} is already in use by {user}"))
        .with_hint("publish another port of the host")
}

fn port_clash_error(
    ctx: &Context,
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    clash: &PortClash<'_>,
) -> Error {
    let PortClash { record, port, protocol } = *clash;

    let is_fabric_wide = record.has_fabric_ports() || ports.iter().any(|mapping| mapping.fabric);
    let mut error = if is_fabric_wide && ctx.local_fabric_overlay_config().is_some() {
        port_claims::published_port_taken_error(protocol, port, record)
    } else {
        port_in_use_error(port, protocol, &port_claims::describe_attachment(record))
    };
    // The owner of the port is a backend of the same service, so the two could share the port if
    // they published it in the same way.
    if service.is_some() && record.id_of_service_owning_published_ports().as_ref() == service {
        error = error.with_hint(
            "or publish it as that backend does: the same address, or both with `fabric:`",
        );
    }

    let AttachmentId { target, ifname, .. } = &record.owner;
    // An engine manages the interfaces of its own networks, so `netpipe detach` is not suggested
    // for those.
    match record.engine_network {
        Some(_) => error,
        None => {
            error.with_hint(format!("or free it: {}", command!("netpipe detach", target, ifname)))
        }
    }
}
