//! Finds and repairs cases where the records are wrong instead of the host: changes that the store
//! has lost, links without a record, and addresses with two owners. Only the repair of a disputed
//! address in a fabric touches a link that is in use.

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
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, AttachmentId};
use netpipe_spec::IfName;

/// Lists the problems in the records. If the store has lost changes, lists only that problem.
pub(super) fn list_store_inconsistencies(ctx: &Context) -> Result<ReconciledObjects> {
    if ctx.records.is_store_behind()? {
        return Ok(box_as_reconciled_objects([Ok(StoreMissingChanges)]));
    }

    let tunnels = tunnel::list_unrecorded(ctx)?.into_iter();
    let mut problems =
        box_as_reconciled_objects(tunnels.map(|name| name.parse().map(UnrecordedTunnel)));
    problems.extend(box_as_reconciled_objects(
        stray_links::find_all(ctx)?.into_iter().map(Ok),
    ));

    // Skip these checks while the shared store is unreachable: the local copy lacks other hosts'
    // addresses.
    if !ctx.records.is_offline() {
        problems.extend(box_as_reconciled_objects(
            find_disputed_addresses(ctx)?.into_iter().map(Ok),
        ));
        problems.extend(crate::services::list_backend_services_not_in_store(ctx)?);
    }
    Ok(problems)
}

/// Returns the addresses that are recorded for several owners, or that a local attachment uses
/// without being recorded as an owner.
fn find_disputed_addresses(ctx: &Context) -> Result<Vec<DisputedAddress>> {
    let registry = ctx.registry()?;
    let journal_keys = ctx.records.journal_records().into_keys();
    let journal_keys = journal_keys.filter(|key| keys::parse_network_and_ip(key).is_some());

    let mut disputes = Vec::new();
    for dispute in registry
        .find_disputed_addresses(&registry.attachments()?.records, journal_keys.collect())?
    {
        // Skip an address that a bridge took over while the attachment's target was down. The
        // bridge keeps that address.
        let segment_owner = if dispute.owners.is_empty() {
            registry.find_owner_on_segment(&dispute.network, dispute.ip)?
        } else {
            None
        };
        if segment_owner.is_none_or(|(_, address_record)| address_record.host_link.is_none()) {
            disputes.push(dispute);
        }
    }
    Ok(disputes)
}

/// The problem that the store has lost recent changes. Only a read-only command reports this
/// problem, because any other command first restores the changes.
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
        if self.cookie.is_none()
            && stray_links::delete_link_returned_by_docker(ctx, self.link.name.parse()?)?
        {
            return Ok(());
        }

        let record = self.adopt_into_registry(ctx)?;
        // Check for conflicts: the store may have given the link's addresses to other owners
        // meanwhile.
        let disputed = ctx
            .registry()?
            .find_disputed_addresses(&[record], [].into())?;
        let message = disputed.iter().find_map(|dispute| {
            let message = describe_address_conflict(dispute)?;
            Some(format!(
                "it has a record now, but {} is in {message}",
                dispute.ip
            ))
        });
        message.map_or(Ok(()), |message| Err(Error::conflict(message)))
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        let owner = self.owner.iter();
        owner
            .map(|owner| WatchKey::Target(owner.target.clone()))
            .collect()
    }
}

struct UnrecordedTunnel(IfName);

impl ReconciledObject for UnrecordedTunnel {
    fn label(&self) -> String {
        format!("tunnel {}", self.0)
    }

    fn json_id_fields(&self) -> Value {
        json!({ "tunnel": self.0 })
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        Ok(ObjectDiff::from_lines(vec![UNRECORDED_LINK_MESSAGE.into()]))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        tunnel::adopt_unrecorded(ctx, &self.0)
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        WatchKey::for_links([&self.0])
    }
}

/// Returns whether `owner_record` is a container engine's address reservation on this host. If the
/// reservation is not the address's first owner, the engine cannot find it, and so never frees it.
fn is_local_engine_reservation(ctx: &Context, owner_record: &AddressRecord) -> bool {
    owner_record.owner.is_none() && owner_record.owner_host() == Some(&ctx.host)
}

fn has_unused_local_reservation(ctx: &Context, dispute: &DisputedAddress) -> Result<bool> {
    let mut extra_owners = dispute.owners.iter().skip(1);
    Ok(
        extra_owners.any(|owner_record| is_local_engine_reservation(ctx, owner_record))
            && !stray_links::is_address_in_use(ctx, &dispute.network, dispute.ip)?,
    )
}

/// Describes the conflict for an address with several owners. Returns `None` if it has only one
/// owner.
fn describe_address_conflict(dispute: &DisputedAddress) -> Option<String> {
    let unlisted = dispute
        .unlisted_owner
        .iter()
        .map(AddressRecord::new_owned_by);
    let owners = dispute.owners.iter().cloned().chain(unlisted);
    let owners: Vec<_> = owners.map(|owner| owner.describe_owner()).collect();
    (owners.len() > 1).then(|| format!("conflict: it belongs to {}", owners.join(" and to ")))
}

/// Returns this host's attachments that lose the disputed address in a fabric, each with the
/// reason.
fn find_local_losers_of_ip_conflict<'d>(
    ctx: &Context,
    dispute: &'d DisputedAddress,
) -> Result<Vec<(&'d AttachmentId, String)>> {
    let extra_owners = dispute.owners.iter().skip(1);
    let mut losers = Vec::new();
    for owner in extra_owners
        .filter_map(|owner_record| owner_record.owner.as_ref())
        .chain(&dispute.unlisted_owner)
    {
        if let Some(reason) = evict::explain_lost_address_or_network(ctx, owner)? {
            losers.push((owner, reason));
        }
    }
    Ok(losers)
}

impl ReconciledObject for DisputedAddress {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.network)
    }

    fn json_id_fields(&self) -> Value {
        let unlisted = self.unlisted_owner.iter().map(AddressRecord::new_owned_by);
        let owners = self.owners.iter().cloned().chain(unlisted);
        let holders = owners
            .map(|owner| json!({ "host": owner.owner_host(), "holder": owner.describe_owner() }));
        let holders: Vec<_> = holders.collect();
        json!({ "network": self.network, "address": self.ip, "holders": holders })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let ctx = checker.ctx;
        if let Some(owner) = &self.unlisted_owner {
            // Check again: a command may have changed the attachment between reading its record and
            // reading the address.
            let record = ctx.registry()?.attachment(owner)?;
            let current_disputes = ctx
                .registry()?
                .find_disputed_addresses(record.as_slice(), [].into())?;
            if !current_disputes.contains(self) {
                return Ok(ObjectDiff::default());
            }
        }

        // In a fabric, report the local attachments that lose the address.
        let mut evictions = Vec::new();
        for (AttachmentId { ifname, target, .. }, reason) in
            find_local_losers_of_ip_conflict(ctx, self)?
        {
            let ip = self.ip;
            evictions.push(format!(
                "conflict: `{ifname}` on `{target}` loses {ip} and is disconnected, because \
                         {reason}"
            ));
        }
        if !evictions.is_empty() {
            return Ok(ObjectDiff::from_lines(evictions));
        }

        // No local attachment is evicted, so just report the conflict. If a repair cannot resolve
        // it, the user must choose the address's owner.
        let unlisted = self.unlisted_owner.as_ref().map(|owner| {
            let ifname = &owner.ifname;
            let target = &owner.target;
            format!("`{ifname}` on `{target}` has it, but it is not registered")
        });
        let diff = ObjectDiff::from_lines(
            describe_address_conflict(self)
                .or(unlisted)
                .into_iter()
                .collect(),
        );
        let needs_users_choice =
            self.unlisted_owner.is_none() && !has_unused_local_reservation(ctx, self)?;
        Ok(diff.with_remedy(needs_users_choice.then_some(DriftRemedy::ChooseAddressOwner)))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let registry = ctx.registry()?;
        let losers = find_local_losers_of_ip_conflict(ctx, self)?;
        if !losers.is_empty() {
            for (owner, _) in &losers {
                evict::detach_if_evictable(ctx, owner)?;
            }
            return Ok(());
        }

        if let Some(owner) = &self.unlisted_owner {
            let _lock = ctx.lock_target(&owner.target)?;
            if let Some(record) = registry.attachment(owner)? {
                registry.add_as_address_owner(&record)?;
            }
        } else if has_unused_local_reservation(ctx, self)? {
            // Drop the engine's reservations among the additional owners. The first owner stays.
            let key = keys::address_key(&self.network, self.ip);
            return registry.update_address_owners(&key, |owners| {
                let mut extra_owners = owners.split_off(owners.len().min(1));
                extra_owners.retain(|owner_record| !is_local_engine_reservation(ctx, owner_record));
                owners.append(&mut extra_owners);
            });
        }
        describe_address_conflict(self).map_or(Ok(()), |message| Err(Error::conflict(message)))
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let listed = self
            .owners
            .iter()
            .filter_map(|owner_record| owner_record.owner.as_ref());
        let local_owners = listed
            .chain(&self.unlisted_owner)
            .filter(|owner| owner.host == ctx.host);
        local_owners
            .map(|owner| WatchKey::Target(owner.target.clone()))
            .collect()
    }
}
