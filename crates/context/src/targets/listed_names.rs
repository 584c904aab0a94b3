//! Finds attachments by any name that `netpipe ls` or `netpipe show` lists for them, a *search
//! term*. Start at `Context::search_local_attachments_by_term`.
//!
//! A veth pair between two targets has only one record. Its *peer view* is a copy of that record
//! which describes the interface in the second target. The searches cover both.

use super::aliases::matches_name_or_alias;
use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachmentSearchTerm, Target};

impl Context {
    /// Returns this host's attachments that match `term` in any field.
    pub fn search_local_attachments_by_term(
        &self,
        term: &AttachmentSearchTerm,
    ) -> Result<Vec<AttachmentRecord>> {
        let records = self.registry()?.attachments()?.records;

        let mut interfaces = add_records_for_veth_peer_ends(records);
        interfaces.retain(|interface| matches_any_field(interface, term));
        Ok(interfaces)
    }

    /// Returns the other hosts' attachments whose address, network or tenant is `term`. Reads the
    /// records of all hosts.
    pub fn search_other_hosts_attachments(
        &self,
        term: &AttachmentSearchTerm,
    ) -> Result<Vec<AttachmentRecord>> {
        let mut records = self.registry()?.read_all_hosts_records()?.attachments.records;
        records.retain(|record| record.owner.host != self.host);

        let mut interfaces = add_records_for_veth_peer_ends(records);
        interfaces.retain(|interface| matches_ip_network_or_tenant(interface, term));
        Ok(interfaces)
    }

    /// Reinterprets a target as a search term, such as a network or an alias. Returns `None` if the
    /// target is not a bare name, has attachments, or is the name of a container.
    pub fn unknown_target_to_search_term(
        &self,
        target: &Target,
    ) -> Result<Option<AttachmentSearchTerm>> {
        let Some(term) = AttachmentSearchTerm::from_target(target) else {
            return Ok(None);
        };
        let has_attachments =
            self.registry()?.target_has_attachments(&self.recorded_target_name(target)?)?;
        if has_attachments {
            return Ok(None);
        }

        let start_timeout = None;
        match self.resolve_target(target, start_timeout) {
            Err(error) if is_unknown_target_error(&error) => Ok(Some(term)),
            _ => Ok(None),
        }
    }

    /// Adds a hint to a "target not found" error if the name is another target's address, alias or
    /// service. Returns any other error unchanged.
    pub fn add_owning_target_hint(&self, target: &Target, error: Error) -> Error {
        if !is_unknown_target_error(&error) || !self.records.store_exists() {
            return error;
        }

        match self.find_target_by_address_or_alias(target) {
            Some(owner) if owner != *target => error
                .with_hint(format!("`{target}` belongs to `{owner}`: specify that as the target")),
            _ => error,
        }
    }

    /// Returns the target of the first local interface that `name` identifies, or is a name or
    /// alias of. Returns `None` also if the records cannot be read.
    fn find_target_by_address_or_alias(&self, name: &Target) -> Option<Target> {
        let term = AttachmentSearchTerm::from_target(name)?;
        for interface in self.search_local_attachments_by_term(&term).ok()? {
            if matches_ip_mac_or_veth_name(&interface, &term)
                || matches_name_or_alias(&interface, name)
            {
                return Some(interface.owner.target);
            }
        }
        None
    }

    /// Returns the interfaces of a target: its attachments, and its ends of the veth pairs that are
    /// recorded under other targets.
    pub fn list_target_interfaces(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let registry = self.registry()?;
        let target = self.recorded_target_name(target)?;
        let mut interfaces = registry.attachment_list_of_target(&target)?.records;
        let pairs = registry.attachments_with_peer_in(&target)?;
        interfaces
            .extend(pairs.iter().filter_map(AttachmentRecord::attachment_seen_from_veth_peer));
        Ok(interfaces)
    }
}

/// Keeps the records whose interface is called `term`. If there are none, keeps the records that
/// match `term` in another field.
pub fn filter_by_ifname_else_other_fields(
    records: &mut Vec<AttachmentRecord>,
    term: &AttachmentSearchTerm,
) {
    let has_ifname = |record: &AttachmentRecord| record.owner.ifname.as_str() == term.as_str();
    if records.iter().any(has_ifname) {
        records.retain(has_ifname);
    } else {
        records.retain(|record| matches_any_field(record, term));
    }
}

fn matches_any_field(record: &AttachmentRecord, term: &AttachmentSearchTerm) -> bool {
    let text = term.as_str();
    let is_ifname = record.owner.ifname.as_str() == text;
    let is_published_port = || record.publish.iter().any(|port| port.to_string() == text);

    is_ifname
        || matches_link(record, text)
        || matches_ip_mac_or_veth_name(record, term)
        || matches_ip_network_or_tenant(record, term)
        || is_published_port()
        || matches_alias(record, text)
}

/// Returns whether `term` is the attachment's IP address, its MAC, or the name of its veth peer on
/// the host or in a tenant's router. Each of these identifies one interface, whereas a link or a
/// network matches everything connected to it.
pub fn matches_ip_mac_or_veth_name(record: &AttachmentRecord, term: &AttachmentSearchTerm) -> bool {
    let text = term.as_str();
    let mut veth_peer_names = record.host_ifname.iter().chain(&record.router_port);
    let is_veth_peer = veth_peer_names.any(|ifname| ifname.as_str() == text);
    let is_mac = text.parse().ok() == Some(record.mac);

    matches_ip(record, term) || is_veth_peer || is_mac
}

/// Returns whether `term` is the attachment's IP address, network or tenant, which mean the same on
/// all hosts.
fn matches_ip_network_or_tenant(record: &AttachmentRecord, term: &AttachmentSearchTerm) -> bool {
    let text = term.as_str();
    let network_name = text.trim_prefix("net:");
    let is_network = record.network.iter().any(|network| network.as_str() == network_name);
    let is_tenant = record.tenant.iter().any(|tenant| tenant.as_str() == text);

    matches_ip(record, term) || is_network || is_tenant
}

fn matches_ip(record: &AttachmentRecord, term: &AttachmentSearchTerm) -> bool {
    let Some(ip) = term.to_ip() else {
        return false;
    };
    let addresses = record.static_and_leased_addresses();
    addresses.iter().any(|address| address.ip() == ip)
}

/// Returns whether `text` names what the attachment is connected to, either as `netpipe ls` prints
/// it, or with its kind as a prefix: `KIND:LINK`, or `veth:TARGET` for a pair between two targets.
fn matches_link(record: &AttachmentRecord, text: &str) -> bool {
    let link_with_kind = match &record.peer {
        Some(peer) => format!("{}:{}", record.kind, peer.target),
        None => format!("{}:{}", record.kind, record.link),
    };
    record.link_name_for_display() == text || link_with_kind == text
}

/// Returns whether `text` is an alias of the attachment. The target's own name does not count.
fn matches_alias(record: &AttachmentRecord, text: &str) -> bool {
    let name = Target::Container(text.to_owned());
    record.owner.target != name && matches_name_or_alias(record, &name)
}

/// Returns `records`, with a record for the second end inserted after each veth pair between two
/// targets.
fn add_records_for_veth_peer_ends(records: Vec<AttachmentRecord>) -> Vec<AttachmentRecord> {
    let mut interfaces = Vec::new();
    for record in records {
        let peer_view = record.attachment_seen_from_veth_peer();
        interfaces.push(record);
        interfaces.extend(peer_view);
    }
    interfaces
}

fn is_unknown_target_error(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable)
}
