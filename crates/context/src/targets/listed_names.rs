//! Finds attachments by the names that `netpipe ls` and `netpipe show` print for them.

use super::aliases::matches_name_or_alias;
use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachmentSearchTerm, Target};

/// Whether the name is the attachment's address, MAC or end on the host. Those name one interface,
/// while a link or a network names all that are connected to it.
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
            .any(|own| own.ip() == ip)
    };
    name.to_ip().is_some_and(has_ip)
}

/// Whether the name is one of those that mean the same on all hosts.
fn matches_ip_network_or_tenant(record: &AttachmentRecord, name: &AttachmentSearchTerm) -> bool {
    let text = name.as_str();
    let network = text.strip_prefix("net:").unwrap_or(text);
    attachment_has_ip(record, name)
        || record.network.iter().any(|own| own.as_str() == network)
        || record.tenant.iter().any(|own| own.as_str() == text)
}

/// Whether the attachment has this name, apart from the name of its target.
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
        || record.owner.target != container && matches_name_or_alias(record, &container)
}

/// An attachment as each of its ends sees it. Only a veth pair between two targets has two.
fn record_to_both_end_views(record: AttachmentRecord) -> impl Iterator<Item = AttachmentRecord> {
    let far = record.peer_view();
    std::iter::once(record).chain(far)
}

impl Context {
    /// The target as another kind of name, if it is a bare word that no container has.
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

    /// Adds a hint to "target not found" if the word is a container's address, alias or service.
    pub fn add_owning_target_hint(&self, word: &Target, error: Error) -> Error {
        let is_unknown = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable);
        let name = AttachmentSearchTerm::from_target(word);
        let Some(name) = name.filter(|_| is_unknown && self.records.store_exists()) else {
            return error;
        };

        let mut all = self
            .find_local_attachments(&name)
            .unwrap_or_default()
            .into_iter();
        let found = all.find(|end| {
            matches_ip_mac_or_host_ifname(end, &name) || matches_name_or_alias(end, word)
        });
        match found.map(|end| end.owner.target).filter(|it| it != word) {
            Some(owner) => error.with_hint(format!(
                "`{word}` belongs to `{owner}`: specify that as the target"
            )),
            None => error,
        }
    }

    /// The ends of this host's attachments that have the name.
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

    /// The ends of other hosts' attachments with this address, network or tenant. Reads all records.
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

    /// The interfaces of a target: its attachments, and the far ends of other targets' veth pairs.
    pub fn list_target_interfaces(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let registry = self.registry()?;
        let target = self.recorded_target_name(target)?;
        let mut all = registry.attachment_list_of_target(&target)?.records;
        let pairs = registry.attachments_with_peer_in(&target)?;
        all.extend(pairs.iter().filter_map(AttachmentRecord::peer_view));
        Ok(all)
    }
}

/// Keeps the interfaces of that name, or else the attachments that have it as another name.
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
