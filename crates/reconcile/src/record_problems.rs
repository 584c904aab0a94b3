//! Where the records are wrong, and not the host: changes that the store has lost, links without a
//! record, and addresses with two holders. Only a fabric's repair of the last kind touches a link that is in use.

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

pub(super) fn list_store_inconsistencies(ctx: &Context) -> Result<ReconciledObjects> {
    if ctx.records.is_store_behind()? {
        return Ok(box_as_reconciled_objects([Ok(StoreMissingChanges)]));
    }
    let tunnels = tunnel::list_unrecorded(ctx)?.into_iter();
    let mut all = box_as_reconciled_objects(tunnels.map(|name| name.parse().map(UnrecordedTunnel)));
    all.extend(box_as_reconciled_objects(
        stray_links::find_all(ctx)?.into_iter().map(Ok),
    ));
    // The copy has no addresses of other hosts.
    if !ctx.records.is_offline() {
        all.extend(box_as_reconciled_objects(
            find_disputed_addresses(ctx)?.into_iter().map(Ok),
        ));
        all.extend(crate::services::list_backend_services_not_in_store(ctx)?);
    }
    Ok(all)
}

fn find_disputed_addresses(ctx: &Context) -> Result<Vec<DisputedAddress>> {
    let registry = ctx.registry()?;
    let written = ctx.records.journal_records().into_keys();
    let written = written.filter(|key| keys::parse_network_and_ip(key).is_some());
    let mut all = Vec::new();
    for one in
        registry.find_disputed_addresses(&registry.attachments()?.records, written.collect())?
    {
        // A bridge may have got the address while its target was gone, and keeps it.
        let held = if one.holders.is_empty() {
            registry.find_owner_on_segment(&one.network, one.ip)?
        } else {
            None
        };
        if held.is_none_or(|(_, held)| held.holder.is_none()) {
            all.push(one);
        }
    }
    Ok(all)
}

/// Only a command that changes nothing meets it: any other gives the changes back first.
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

const UNRECORDED_LINK_MESSAGE: &str = "the link has netpipe's mark, but no record";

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
        // The store may have given its addresses to others meanwhile.
        let disputed = ctx
            .registry()?
            .find_disputed_addresses(&[record], [].into())?;
        let words = disputed.iter().find_map(|one| {
            let words = describe_address_conflict(one)?;
            Some(format!("it has a record now, but {} is in {words}", one.ip))
        });
        words.map_or(Ok(()), |words| Err(Error::conflict(words)))
    }

    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        let owner = self.owner.iter();
        owner
            .map(|it| WatchKey::Target(it.target.clone()))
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

/// Whether a rival is an engine's reservation on this host. Its engine does not find it there to free it.
fn is_local_engine_reservation(ctx: &Context, rival: &AddressRecord) -> bool {
    rival.owner.is_none() && rival.owner_host() == Some(&ctx.host)
}

fn has_unused_local_reservation(ctx: &Context, one: &DisputedAddress) -> Result<bool> {
    let mut rivals = one.holders.iter().skip(1);
    Ok(rivals.any(|it| is_local_engine_reservation(ctx, it))
        && !stray_links::is_address_in_use(ctx, &one.network, one.ip)?)
}

/// The words for an address with several holders; none if it has only one.
fn describe_address_conflict(one: &DisputedAddress) -> Option<String> {
    let unlisted = one.unlisted.iter().map(AddressRecord::new_owned_by);
    let all = one.holders.iter().cloned().chain(unlisted);
    let all: Vec<_> = all.map(|holder| holder.describe_owner()).collect();
    (all.len() > 1).then(|| format!("conflict: it belongs to {}", all.join(" and to ")))
}

/// The attachments of this host that lose the address in a fabric, each with the reason.
fn find_local_losers_of_ip_conflict<'d>(
    ctx: &Context,
    one: &'d DisputedAddress,
) -> Result<Vec<(&'d AttachmentId, String)>> {
    let rivals = one.holders.iter().skip(1);
    let mut all = Vec::new();
    for owner in rivals
        .filter_map(|it| it.owner.as_ref())
        .chain(&one.unlisted)
    {
        all.extend(evict::explain_lost_address_or_network(ctx, owner)?.map(|why| (owner, why)));
    }
    Ok(all)
}

impl ReconciledObject for DisputedAddress {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.network)
    }

    fn json_id_fields(&self) -> Value {
        let unlisted = self.unlisted.iter().map(AddressRecord::new_owned_by);
        let all = self.holders.iter().cloned().chain(unlisted);
        let holders =
            all.map(|one| json!({ "host": one.owner_host(), "holder": one.describe_owner() }));
        let holders: Vec<_> = holders.collect();
        json!({ "network": self.network, "address": self.ip, "holders": holders })
    }

    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let ctx = checker.ctx;
        if let Some(owner) = &self.unlisted {
            // A command may have been at work between the reads of the record and of the address.
            let record = ctx.registry()?.attachment(owner)?;
            let now = ctx
                .registry()?
                .find_disputed_addresses(record.as_slice(), [].into())?;
            if !now.contains(self) {
                return Ok(ObjectDiff::default());
            }
        }
        let lost = find_local_losers_of_ip_conflict(ctx, self)?.into_iter().map(|(owner, why)| {
            let ip = self.ip;
let ifname = &owner.ifname;
let target = &owner.target;
            format!(
                "conflict: `{ifname}` on `{target}` loses {ip} and is disconnected, because {why}"
            )
        });
        let lost: Vec<_> = lost.collect();
        if !lost.is_empty() {
            return Ok(ObjectDiff::from_lines(lost));
        }
        let unlisted = self.unlisted.as_ref().map(|owner| {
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
        let is_settled = self.unlisted.is_none() && !has_unused_local_reservation(ctx, self)?;
        Ok(diff.with_remedy(is_settled.then_some(DriftRemedy::Choose)))
    }

    fn repair(&self, ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        let registry = ctx.registry()?;
        let losers = find_local_losers_of_ip_conflict(ctx, self)?;
        if !losers.is_empty() {
            return losers
                .iter()
                .try_for_each(|(it, _)| evict::detach_if_evictable(ctx, it));
        }
        if let Some(owner) = &self.unlisted {
            let _lock = ctx.lock_target(&owner.target)?;
            if let Some(record) = registry.attachment(owner)? {
                registry.add_as_address_owner(&record)?;
            }
        } else if has_unused_local_reservation(ctx, self)? {
            return registry.update_address_owners(
                &keys::address_key(&self.network, self.ip),
                |all| {
                    let rivals = all.split_off(all.len().min(1)).into_iter();
                    all.extend(rivals.filter(|it| !is_local_engine_reservation(ctx, it)));
                },
            );
        }
        describe_address_conflict(self).map_or(Ok(()), |words| Err(Error::conflict(words)))
    }

    fn watch_keys(&self, ctx: &Context) -> Vec<WatchKey> {
        let listed = self.holders.iter().filter_map(|one| one.owner.as_ref());
        let own = listed
            .chain(&self.unlisted)
            .filter(|it| it.host == ctx.host);
        own.map(|it| WatchKey::Target(it.target.clone())).collect()
    }
}
