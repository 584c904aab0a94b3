//! The part of `netpipe check` that handles cases where netpipe's records are wrong instead of the
//! host.
//!
//! The store can lose changes, as when it is restored from a backup. A link or tunnel may then have
//! netpipe's alias and no record, and the repair writes the missing record.
//!
//! Addresses can be disputed too. Suppose that `web` has `10.0.0.5`, the store forgets this, and
//! `db` is given the same address. An attachment can then have three roles:
//! - The *first owner* is the first in the address's record, here that of `db`. It keeps the
//!   address.
//! - An *unlisted owner* uses the address, but the record does not name it, here that of `web`. A
//!   repair adds it to the record.
//! - A *rival* is any later owner in the record.
//!
//! In a fabric, the repair disconnects an attachment that loses its address. No other repair here
//! touches a link that is in use, so elsewhere the user must choose between two containers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::object::{
    DriftRemedy, ObjectDiff, ReconciledObject, ReconciledObjects, WatchKey,
    box_as_reconciled_objects,
};
use netpipe_attach::check::DriftChecker;
use netpipe_attach::evict;
use netpipe_attach::stray_links::{self, StrayLink};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::STORE_BEHIND_WARNING;
use netpipe_host::tunnel;
use netpipe_registry::address_conflict::DisputedAddress;
use netpipe_registry::record::{AddressRecord, AttachmentId, AttachmentRecord};
use netpipe_registry::{Registry, keys};
use netpipe_spec::IfName;

/// Lists the problems in the records. If the store has lost changes, lists only that problem.
pub(super) fn list_store_inconsistencies(ctx: &Context) -> Result<ReconciledObjects> {
    if ctx.records.does_store_lack_this_hosts_writes()? {
        return Ok(box_as_reconciled_objects([Ok(StoreMissingChanges)]));
    }

    let tunnel_names = tunnel::list_unrecorded(ctx)?;
    let tunnels = tunnel_names.iter().map(|name| UnrecordedTunnel::from_name(name));
    let mut problems = box_as_reconciled_objects(tunnels);
    for stray in stray_links::find_all(ctx)? {
        problems.push(Box::new(stray));
    }

    // Skip these checks while the shared store is unreachable: the local copy lacks other hosts'
    // addresses.
    if !ctx.records.is_offline() {
        for dispute in find_disputed_addresses(ctx)? {
            problems.push(Box::new(dispute));
        }
        problems.extend(crate::services::list_backend_services_not_in_store(ctx)?);
    }
    Ok(problems)
}

/// Returns the addresses that are recorded for several owners, or that a local attachment uses
/// without being recorded as an owner.
fn find_disputed_addresses(ctx: &Context) -> Result<Vec<DisputedAddress>> {
    let registry = ctx.registry()?;
    // The journal is this host's log of its own writes since boot. It also has addresses that no
    // attachment uses, such as reservations.
    let written_keys = ctx.records.read_records_from_journal().into_keys();
    let written_address_keys =
        written_keys.filter(|key| keys::parse_network_and_ip(key).is_some()).collect();
    let records = registry.attachments()?.records;

    let mut disputes = Vec::new();
    for dispute in registry.find_disputed_addresses(&records, written_address_keys)? {
        if !is_taken_over_by_bridge(&registry, &dispute)? {
            disputes.push(dispute);
        }
    }
    Ok(disputes)
}

/// Returns whether a bridge took the address over while the attachment's container was down. The
/// bridge keeps such an address.
fn is_taken_over_by_bridge(registry: &Registry<'_>, dispute: &DisputedAddress) -> Result<bool> {
    // A takeover by a bridge leaves the address without a recorded owner in its own network.
    if !dispute.owners.is_empty() {
        return Ok(false);
    }
    // Another network on the same layer 2 segment may record the address, for a link of the host.
    match registry.find_ip_owner_on_segment(&dispute.network, dispute.ip)? {
        Some((_network, address_record)) => Ok(address_record.host_link.is_some()),
        None => Ok(false),
    }
}

/// Returns the disputes over the addresses of the attachments in `records` only.
fn find_disputes_of_attachments(
    ctx: &Context,
    records: &[AttachmentRecord],
) -> Result<Vec<DisputedAddress>> {
    let no_other_keys = BTreeSet::new();
    ctx.registry()?.find_disputed_addresses(records, no_other_keys)
}

/// The problem that the store has lost recent changes. Only a read-only command or a dry run
/// reports this problem, because any other command first restores the changes.
struct StoreMissingChanges;

impl ReconciledObject for StoreMissingChanges {
    fn label(&self) -> String {
        "store".into()
    }

    fn json_id_fields(&self) -> Value {
        json!({ "store": "behind" })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        Ok(ObjectDiff::from_lines(vec![STORE_BEHIND_WARNING.into()]))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed(STORE_BEHIND_WARNING))
    }
}

const UNRECORDED_LINK_MESSAGE: &str = "the link has netpipe's alias, but no record";

impl ReconciledObject for StrayLink {
    fn label(&self) -> String {
        Self::display_name(self)
    }

    fn unique_key(&self) -> Vec<u8> {
        // `ObjectId::load_object` parses this pair to find the link's namespace. `cookie` is `None`
        // for the host.
        json!([self.cookie, self.mark]).to_string().into()
    }

    fn json_id_fields(&self) -> Value {
        let owner = self.owner.as_ref();
        json!({
            "target": owner.map(|owner| &owner.target),
            "ifname": owner.map(|owner| &owner.ifname),
            "mark": self.mark,
        })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        Ok(ObjectDiff::from_lines(vec![UNRECORDED_LINK_MESSAGE.into()]))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let is_on_host = self.cookie.is_none();
        // Docker may have moved a stopped container's link back to the host. Such a link is deleted
        // instead of recorded.
        if is_on_host && stray_links::delete_link_returned_by_docker(ctx, self.link.name.parse()?)?
        {
            return Ok(());
        }

        let record = self.adopt_into_registry(ctx)?;
        // Check for conflicts: the store may have given the link's addresses to other owners
        // meanwhile.
        for dispute in find_disputes_of_attachments(ctx, &[record])? {
            if let Some(message) = describe_address_conflict(&dispute) {
                // The message starts with "conflict: ", which completes this sentence.
                return Err(Error::conflict(format!(
                    "it has a record now, but {} is in {message}",
                    dispute.ip
                )));
            }
        }
        Ok(())
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        match &self.owner {
            Some(attachment_id) => vec![WatchKey::Target(attachment_id.target.clone())],
            None => Vec::new(),
        }
    }
}

/// A tunnel's link that has netpipe's alias, but no record. A repair writes the record.
struct UnrecordedTunnel {
    name: IfName,
}

impl UnrecordedTunnel {
    fn from_name(name: &str) -> Result<Self> {
        Ok(Self { name: name.parse()? })
    }
}

impl ReconciledObject for UnrecordedTunnel {
    fn label(&self) -> String {
        format!("tunnel {}", self.name)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "tunnel": self.name })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        Ok(ObjectDiff::from_lines(vec![UNRECORDED_LINK_MESSAGE.into()]))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        tunnel::adopt_unrecorded(ctx, &self.name)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        WatchKey::for_links([&self.name])
    }
}

impl ReconciledObject for DisputedAddress {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.network)
    }

    fn json_id_fields(&self) -> Value {
        let mut holders = Vec::new();
        for owner in recorded_and_unlisted_owners(self) {
            holders.push(json!({ "host": owner.owner_host(), "holder": owner.describe_owner() }));
        }
        json!({ "network": self.network, "address": self.ip, "holders": holders })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let ctx = checker.ctx;
        if is_dispute_outdated(ctx, self)? {
            return Ok(ObjectDiff::default());
        }

        let conflict = describe_address_conflict(self);
        Ok(match choose_address_dispute_resolution(ctx, self)? {
            Resolution::Evict(evictions) => {
                let lines = evictions.iter().map(|eviction| eviction.describe(self));
                ObjectDiff::from_lines(lines.collect())
            }
            Resolution::RegisterOwner(attachment_id) => {
                let line = conflict.unwrap_or_else(|| describe_unlisted_owner(attachment_id));
                ObjectDiff::from_lines(vec![line])
            }
            Resolution::DropReservations => ObjectDiff::from_lines(Vec::from_iter(conflict)),
            Resolution::AskUser => ObjectDiff::from_lines(Vec::from_iter(conflict))
                .with_remedy(Some(DriftRemedy::ChooseAddressOwner)),
        })
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let registry = ctx.registry()?;
        match choose_address_dispute_resolution(ctx, self)? {
            Resolution::Evict(evictions) => {
                for eviction in evictions {
                    evict::detach_if_evictable(ctx, eviction.attachment_id)?;
                }
                Ok(())
            }
            Resolution::RegisterOwner(attachment_id) => {
                register_attachment_as_address_owner(ctx, &registry, attachment_id)?;
                // Registering is all that a repair can do. If the address now has two owners,
                // report that.
                fail_if_several_owners(self)
            }
            Resolution::DropReservations => {
                let key = keys::address_key(&self.network, self.ip);
                registry.update_address_owners(&key, |owners| drop_rival_reservations(ctx, owners))
            }
            Resolution::AskUser => fail_if_several_owners(self),
        }
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        attachment_ids_among_owners(&self.owners)
            .chain(&self.unlisted_owner)
            .filter(|attachment_id| attachment_id.host == ctx.host)
            .map(|attachment_id| WatchKey::Target(attachment_id.target.clone()))
            .collect()
    }
}

/// What a repair does about a disputed address.
enum Resolution<'d> {
    /// Disconnect this host's attachments that lose the address. This happens only in a fabric.
    Evict(Vec<Eviction<'d>>),
    /// Add the unlisted owner to the address's record.
    RegisterOwner(&'d AttachmentId),
    /// Drop the rivals that are unused reservations of a container engine on this host.
    DropReservations,
    /// A repair cannot help, so the user must choose the address's owner.
    AskUser,
}

/// An attachment on this host that loses a disputed address.
struct Eviction<'d> {
    attachment_id: &'d AttachmentId,
    reason: String,
}

impl Eviction<'_> {
    fn describe(&self, dispute: &DisputedAddress) -> String {
        let AttachmentId { ifname, target, .. } = self.attachment_id;
        let ip = dispute.ip;
        let reason = &self.reason;
        format!(
            "conflict: `{ifname}` on `{target}` loses {ip} and is disconnected, because {reason}"
        )
    }
}

/// Returns the first resolution that applies, in the order of the variants. Changes nothing.
fn choose_address_dispute_resolution<'d>(
    ctx: &Context,
    dispute: &'d DisputedAddress,
) -> Result<Resolution<'d>> {
    let evictions = find_attachments_losing_disputed_ip(ctx, dispute)?;
    if !evictions.is_empty() {
        return Ok(Resolution::Evict(evictions));
    }
    if let Some(attachment_id) = &dispute.unlisted_owner {
        return Ok(Resolution::RegisterOwner(attachment_id));
    }
    if has_unused_rival_reservation(ctx, dispute)? {
        return Ok(Resolution::DropReservations);
    }
    Ok(Resolution::AskUser)
}

/// Returns whether a dispute about an unlisted owner is no longer found on a second reading. A
/// command may have changed the attachment between reading its record and reading the address.
fn is_dispute_outdated(ctx: &Context, dispute: &DisputedAddress) -> Result<bool> {
    let Some(attachment_id) = &dispute.unlisted_owner else {
        return Ok(false);
    };
    let record = ctx.registry()?.attachment(attachment_id)?;
    let current_disputes = find_disputes_of_attachments(ctx, record.as_slice())?;
    Ok(!current_disputes.contains(dispute))
}

/// Returns this host's attachments that lose the disputed address. There are none outside a fabric.
fn find_attachments_losing_disputed_ip<'d>(
    ctx: &Context,
    dispute: &'d DisputedAddress,
) -> Result<Vec<Eviction<'d>>> {
    let mut evictions = Vec::new();
    for attachment_id in attachment_ids_among_owners(address_owners_after_first(dispute))
        .chain(&dispute.unlisted_owner)
    {
        if let Some(reason) = evict::find_eviction_reason_by_attachment_id(ctx, attachment_id)? {
            evictions.push(Eviction { attachment_id, reason });
        }
    }
    Ok(evictions)
}

/// Adds the attachment to the owners of its addresses, if it still has a record.
fn register_attachment_as_address_owner(
    ctx: &Context,
    registry: &Registry<'_>,
    attachment_id: &AttachmentId,
) -> Result<()> {
    let _lock = ctx.lock_target(&attachment_id.target)?;
    if let Some(record) = registry.attachment(attachment_id)? {
        registry.add_as_address_owner(&record)?;
    }
    Ok(())
}

/// Returns whether a rival is a local engine's reservation, and the address is not in use. An
/// engine finds its reservation only if that is the first owner, so it never frees a rival.
fn has_unused_rival_reservation(ctx: &Context, dispute: &DisputedAddress) -> Result<bool> {
    let has_reservation = address_owners_after_first(dispute)
        .iter()
        .any(|rival| is_local_engine_reservation(ctx, rival));
    Ok(has_reservation && !stray_links::is_address_in_use(ctx, &dispute.network, dispute.ip)?)
}

/// Removes the local engines' reservations from `owners`. The first owner always stays.
fn drop_rival_reservations(ctx: &Context, owners: &mut Vec<AddressRecord>) {
    if owners.is_empty() {
        return;
    }
    let mut rivals = owners.split_off(1);
    rivals.retain(|rival| !is_local_engine_reservation(ctx, rival));
    owners.append(&mut rivals);
}

/// Returns whether `address_record` is a container engine's address reservation on this host.
fn is_local_engine_reservation(ctx: &Context, address_record: &AddressRecord) -> bool {
    let belongs_to_attachment = address_record.owner.is_some();
    !belongs_to_attachment && address_record.owner_host() == Some(&ctx.host)
}

fn address_owners_after_first(dispute: &DisputedAddress) -> &[AddressRecord] {
    match dispute.owners.as_slice() {
        [_first_owner, rivals @ ..] => rivals,
        [] => &[],
    }
}

/// Returns the IDs of those `owners` that are attachments, not reservations or links of a host.
fn attachment_ids_among_owners(owners: &[AddressRecord]) -> impl Iterator<Item = &AttachmentId> {
    owners.iter().filter_map(|address_record| address_record.owner.as_ref())
}

/// Returns the recorded owners, followed by the unlisted owner if there is one.
fn recorded_and_unlisted_owners(dispute: &DisputedAddress) -> Vec<AddressRecord> {
    let mut owners = dispute.owners.clone();
    if let Some(attachment_id) = &dispute.unlisted_owner {
        owners.push(AddressRecord::new_address_record_for_owner(attachment_id));
    }
    owners
}

/// Fails with a conflict if the address has more than one owner, counting an unlisted one.
fn fail_if_several_owners(dispute: &DisputedAddress) -> Result<()> {
    match describe_address_conflict(dispute) {
        Some(message) => Err(Error::conflict(message)),
        None => Ok(()),
    }
}

/// Describes the conflict for an address with several owners. Returns `None` if it has only one
/// owner.
fn describe_address_conflict(dispute: &DisputedAddress) -> Option<String> {
    let owners: Vec<_> =
        recorded_and_unlisted_owners(dispute).iter().map(AddressRecord::describe_owner).collect();
    (owners.len() > 1).then(|| format!("conflict: it belongs to {}", owners.join(" and to ")))
}

fn describe_unlisted_owner(attachment_id: &AttachmentId) -> String {
    let AttachmentId { ifname, target, .. } = attachment_id;
    format!("`{ifname}` on `{target}` has it, but it is not registered")
}
