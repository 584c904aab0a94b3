//! Finds attachments by the names that `netpipe ls` and `netpipe show` print for them.

use super::aliases::matches_name_or_alias;
use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachmentSearchTerm, Target};

/// Returns whether `name` is the attachment's IP address, MAC, host end or router port. Each of
/// these identifies one interface, whereas a link or a network matches everything connected to it.
pub fn matches_ip_mac_or_host_ifname(
    record: &AttachmentRecord,
    name: &AttachmentSearchTerm,
) -> bool {
    let mut ends = record.host_ifname.iter().chain(&record.router_port);
    attachment_has_ip(record, name)
        || ends.any(|end| end.as_str() == name.as_str())
        || name.as_str().parse().ok() == Some(record.mac)
}

fn attachment_has_ip(record: &AttachmentRecord, name: &AttachmentSearchTerm) -> bool {
    let has_ip = |ip| {
        record
            .static_and_leased_addresses()
            .iter()
            .any(|address| address.ip() == ip)
    };
    name.to_ip().is_some_and(has_ip)
}

/// Returns whether `name` is the attachment's IP address, network or tenant, which mean the same on
/// all hosts.
fn matches_ip_network_or_tenant(record: &AttachmentRecord, name: &AttachmentSearchTerm) -> bool {
    let text = name.as_str();
    let network = text.strip_prefix("net:").unwrap_or(text);
    attachment_has_ip(record, name)
        || record
            .network
            .iter()
            .any(|own_network| own_network.as_str() == network)
        || record.tenant.iter().any(|tenant| tenant.as_str() == text)
}

/// Returns whether `name` is the attachment's interface name, link, address, network, tenant,
/// published port or alias. The target's own name does not count as an alias.
fn matches_link_address_network_or_alias(
    record: &AttachmentRecord,
    name: &AttachmentSearchTerm,
) -> bool {
    let text = name.as_str();
    let link = match &record.peer {
        Some(peer) => format!("{}:{}", record.kind, peer.target),
        None => format!("{}:{}", record.kind, record.link),
    };
    let container = Target::Container(text.to_owned());

    [record.owner.ifname.as_str(), &record.link_label(), &link].contains(&text)
        || matches_ip_mac_or_host_ifname(record, name)
        || matches_ip_network_or_tenant(record, name)
        || record.publish.iter().any(|port| port.to_string() == text)
        || (record.owner.target != container && matches_name_or_alias(record, &container))
}

/// Returns an attachment as seen from each of its ends. Only a veth pair between two targets has
/// two ends.
fn record_to_both_end_views(record: AttachmentRecord) -> impl Iterator<Item = AttachmentRecord> {
    let peer = record.peer_view();
    std::iter::once(record).chain(peer)
}

impl Context {
    /// Reinterprets a target as a search term, such as a network or an alias, if it is a bare name
    /// without attachments, and no container with that name is found.
    pub fn unknown_target_as_listed_name(
        &self,
        target: &Target,
    ) -> Result<Option<AttachmentSearchTerm>> {
        let Some(name) = AttachmentSearchTerm::from_target(target) else {
            return Ok(None);
        };
        if self
            .registry()?
            .target_has_attachments(&self.recorded_target_name(target)?)?
        {
            return Ok(None);
        }

        let failure = self
            .resolve_target(target, None)
            .err()
            .map(|error| error.kind());
        Ok(matches!(failure, Some(ErrorKind::NotFound | ErrorKind::Unreachable)).then_some(name))
    }

    /// Adds a hint to a "target not found" error if the name is a container's address, alias or
    /// service.
    pub fn add_owning_target_hint(&self, target: &Target, error: Error) -> Error {
        let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
        if !is_unknown || !self.records.store_exists() {
            return error;
        }
        let Some(name) = AttachmentSearchTerm::from_target(target) else {
            return error;
        };

        let mut attachments = self
            .find_local_attachments(&name)
            .unwrap_or_default()
            .into_iter();
        let matching = attachments.find(|end| {
            matches_ip_mac_or_host_ifname(end, &name) || matches_name_or_alias(end, target)
        });
        match matching
            .map(|end| end.owner.target)
            .filter(|owner| owner != target)
        {
            Some(owner) => error.with_hint(format!(
                "`{target}` belongs to `{owner}`: specify that as the target"
            )),
            None => error,
        }
    }

    /// Returns the ends of this host's attachments that match `name`.
    pub fn find_local_attachments(
        &self,
        name: &AttachmentSearchTerm,
    ) -> Result<Vec<AttachmentRecord>> {
        let records = self.registry()?.attachments()?.records;
        let ends = records.into_iter().flat_map(record_to_both_end_views);
        Ok(ends
            .filter(|end| matches_link_address_network_or_alias(end, name))
            .collect())
    }

    /// Returns the ends of other hosts' attachments that have this address, network or tenant.
    /// Reads all records.
    pub fn find_remote_attachments(
        &self,
        name: &AttachmentSearchTerm,
    ) -> Result<Vec<AttachmentRecord>> {
        let mut records = self
            .registry()?
            .read_all_hosts_records()?
            .attachments
            .records;
        records.retain(|record| record.owner.host != self.host);
        let ends = records.into_iter().flat_map(record_to_both_end_views);
        Ok(ends
            .filter(|end| matches_ip_network_or_tenant(end, name))
            .collect())
    }

    /// Returns the interfaces of a target: its attachments, and the peer ends of other targets'
    /// veth pairs.
    pub fn list_target_interfaces(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let registry = self.registry()?;
        let target = self.recorded_target_name(target)?;
        let mut interfaces = registry.attachment_list_of_target(&target)?.records;
        let pairs = registry.attachments_with_peer_in(&target)?;
        interfaces.extend(pairs.iter().filter_map(AttachmentRecord::peer_view));
        Ok(interfaces)
    }
}

/// Keeps the records whose interface is called `name`. If there are none, keeps the records that
/// match `name` in another field.
pub fn filter_by_ifname_else_other_fields(
    records: &mut Vec<AttachmentRecord>,
    name: &AttachmentSearchTerm,
) {
    let is_interface = |record: &AttachmentRecord| record.owner.ifname.as_str() == name.as_str();
    if records.iter().any(is_interface) {
        records.retain(is_interface);
    } else {
        records.retain(|record| matches_link_address_network_or_alias(record, name));
    }
}
