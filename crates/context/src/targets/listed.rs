//! Finds attachments by the names that `netpipe ls` and `netpipe show` print for them.

use super::names::is_called;
use crate::Context;
use netpipe_base::{Error, Kind, Result};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{ListedName, Target};

/// Whether the name is the attachment's address, MAC or end on the host. Those name one interface,
/// while a link or a network names all that are connected to it.
pub fn is_identified_by(record: &AttachmentRecord, name: &ListedName) -> bool {
    let mut ends = record.host_ifname.iter().chain(&record.router_port);
    has_address(record, name)
        || ends.any(|end| end.as_str() == name.as_str())
        || name.as_str().parse().ok() == Some(record.mac)
}

fn has_address(record: &AttachmentRecord, name: &ListedName) -> bool {
    let has_ip = |ip| record.own_addresses().iter().any(|own| own.ip() == ip);
    name.to_ip().is_some_and(has_ip)
}

/// Whether the name is one of those that mean the same on all hosts.
fn has_shared_name(record: &AttachmentRecord, name: &ListedName) -> bool {
    let text = name.as_str();
    let network = text.strip_prefix("net:").unwrap_or(text);
    has_address(record, name)
        || record.network.iter().any(|own| own.as_str() == network)
        || record.tenant.iter().any(|own| own.as_str() == text)
}

/// Whether the attachment has this name, apart from the name of its target.
fn has_listed_name(record: &AttachmentRecord, name: &ListedName) -> bool {
    let text = name.as_str();
    let link = match &record.peer {
        Some(peer) => format!("{}:{}", record.kind, peer.target),
        None => format!("{}:{}", record.kind, record.link),
    };
    let container = Target::Container(text.to_owned());

    [record.owner.ifname.as_str(), &record.plug(), &link].contains(&text)
        || is_identified_by(record, name)
        || has_shared_name(record, name)
        || record.publish.iter().any(|port| port.to_string() == text)
        || record.owner.target != container && is_called(record, &container)
}

/// An attachment as each of its ends sees it. Only a veth pair between two targets has two.
fn list_ends(record: AttachmentRecord) -> impl Iterator<Item = AttachmentRecord> {
    let far = record.far();
    std::iter::once(record).chain(far)
}

impl Context {
    /// The target as another kind of name, if it is a bare word that no container has.
    pub fn reinterpret_target(&self, target: &Target) -> Result<Option<ListedName>> {
        let Some(name) = ListedName::from_target(target) else {
            return Ok(None);
        };
        if self.registry()?.knows(&self.recorded(target)?)? {
            return Ok(None);
        }
        let failure = self.place(target, None).err().map(|error| error.kind());
        Ok(matches!(failure, Some(Kind::NotFound | Kind::Unreachable)).then_some(name))
    }

    /// Adds a hint to "target not found" if the word is a container's address, alias or service.
    pub fn suggest_owner(&self, word: &Target, error: Error) -> Error {
        let is_unknown = matches!(error.kind(), Kind::NotFound | Kind::Unreachable);
        let name = ListedName::from_target(word);
        let Some(name) = name.filter(|_| is_unknown && self.records.exist()) else {
            return error;
        };

        let mut all = self.find_listed_here(&name).unwrap_or_default().into_iter();
        let found = all.find(|end| is_identified_by(end, &name) || is_called(end, word));
        match found.map(|end| end.owner.target).filter(|it| it != word) {
            Some(owner) => error.hint(format!(
                "`{word}` belongs to `{owner}`: specify that as the target"
            )),
            None => error,
        }
    }

    /// The ends of this host's attachments that have the name.
    pub fn find_listed_here(&self, name: &ListedName) -> Result<Vec<AttachmentRecord>> {
        let records = self.registry()?.attachments()?.records;
        let ends = records.into_iter().flat_map(list_ends);
        Ok(ends.filter(|end| has_listed_name(end, name)).collect())
    }

    /// The ends of other hosts' attachments with this address, network or tenant. Reads all records.
    pub fn find_listed_elsewhere(&self, name: &ListedName) -> Result<Vec<AttachmentRecord>> {
        let mut records = self.registry()?.everything()?.attachments.records;
        records.retain(|record| record.owner.host != self.host);
        let ends = records.into_iter().flat_map(list_ends);
        Ok(ends.filter(|end| has_shared_name(end, name)).collect())
    }

    /// The interfaces of a target: its attachments, and the far ends of other targets' veth pairs.
    pub fn list_interfaces(&self, target: &Target) -> Result<Vec<AttachmentRecord>> {
        let registry = self.registry()?;
        let target = self.recorded(target)?;
        let mut all = registry.all_of_target(&target)?.records;
        let pairs = registry.veth_records_to(&target)?;
        all.extend(pairs.iter().filter_map(AttachmentRecord::far));
        Ok(all)
    }
}

/// Keeps the interfaces of that name, or else the attachments that have it as another name.
pub fn retain_named(records: &mut Vec<AttachmentRecord>, name: &ListedName) {
    let is_interface = |record: &AttachmentRecord| record.owner.ifname.as_str() == name.as_str();
    if records.iter().any(is_interface) {
        records.retain(is_interface);
    } else {
        records.retain(|record| has_listed_name(record, name));
    }
}
