//! Keeps the nftables table that confines tunnels to their peers in step with the tunnels' records.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::tunnel_firewall::{delete_table, write_table};
use netpipe_lookup::peer_paths::compare_recorded_paths_with_routes;
use netpipe_plan::tunnel_firewall::build_tunnel_table;
use netpipe_registry::record::format_owner_mark;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{StoreId, TunnelKind};
use netpipe_sys::firewall::{NftFamily, NftReadScope, NftTable, NftTableSnapshot};

pub(crate) enum TableChange {
    Create(NftTable),
    Replace(NftTable),
    Delete(&'static str),
}

/// Makes the table match the records. The caller must not have locked the routes.
pub fn sync_table(ctx: &Context) -> Result<()> {
    let _lock = ctx.lock_routes()?;
    match plan_table_change(ctx)? {
        Some(TableChange::Create(table) | TableChange::Replace(table)) => write_table(&table),
        Some(TableChange::Delete(name)) => delete_table(name),
        None => Ok(()),
    }
}

/// Updates the table after a record has been deleted or restored. No signal interrupts this. Does
/// nothing during a bulk change, whose caller syncs at the end.
pub fn sync_table_or_warn(ctx: &Context) {
    if ctx.bulk_change.is_none()
        && let Err(error) = sync_table(&ctx.to_uninterruptible())
    {
        ctx.warn(format!("{error}; run `netpipe check --repair`"));
    }
}

/// Warns if the kernel cannot keep strangers out of this tunnel.
pub(crate) fn warn_if_kernel_cannot_filter_vxlan_peers(ctx: &Context, record: &TunnelRecord) {
    let needs_table = record.encap.kind == TunnelKind::Vxlan && !record.ovs;
    if needs_table
        && matches!(read_table(ctx, NftReadScope::Table), Ok(None))
        && record.is_not_multicast_tunnel()
    {
        ctx.warn(format!(
            "the kernel lacks CONFIG_NF_TABLES_INET, so `{}` accepts packets from any host",
            record.name
        ));
    }
}

/// Records the new interface of the tunnels whose address has moved into or out of a bridge. The
/// caller must hold no lock.
pub(crate) fn update_underlay_interfaces_or_warn(ctx: &Context) {
    if let Err(error) = update_recorded_underlay_interfaces(&ctx.to_uninterruptible()) {
        ctx.warn(format!("{error}; run `netpipe check --repair`"));
    }
}

fn update_recorded_underlay_interfaces(ctx: &Context) -> Result<()> {
    let registry = ctx.registry()?;
    let netlink = &mut ctx.open_host_netlink()?;
    let mut has_changed = false;
    for listed in registry.tunnels()? {
        if compare_recorded_paths_with_routes(netlink, &listed)?.paths == listed.paths {
            continue;
        }

        let _lock = ctx.lock_tunnel(&listed.name)?;
        let record = registry.tunnel(&listed.name)?;
        if let Some(record) =
            record.filter(|record| !record.is_unfinished() && record.replaces.is_none())
        {
            let paths = compare_recorded_paths_with_routes(netlink, &record)?.paths;
            registry.update_record(&record, &TunnelRecord { paths, ..record.clone() })?;
            has_changed = true;
        }
    }

    if has_changed {
        sync_table(ctx)?;
    }
    Ok(())
}

pub(crate) fn plan_table_change(ctx: &Context) -> Result<Option<TableChange>> {
    let name = intern_table_name(ctx.store_id()?);
    let owner = format_owner_mark(Some(ctx.store_id()?), &ctx.host);
    let mut tunnels = Vec::new();
    for stored in ctx.registry()?.tunnels()? {
        tunnels.extend(stored.this_and_replaced_tunnel_record().cloned());
    }
    crate::migrate::add_missing_paths(ctx, &mut tunnels)?;
    let desired = build_tunnel_table(name, owner.clone(), &tunnels);

    Ok(match (read_table(ctx, NftReadScope::ChainsAndSets)?, desired) {
        (None, desired) => desired.map(TableChange::Create),
        // The tunnels may be recorded under another host name.
        (Some(existing), None) => {
            (!existing.has_other_owner(&owner)).then_some(TableChange::Delete(name))
        }
        (Some(existing), Some(desired)) => {
            let differs = existing.diff_against_desired(&desired).is_some();
            (differs || existing.has_other_owner(&owner)).then_some(TableChange::Replace(desired))
        }
    })
}

fn read_table(ctx: &Context, scope: NftReadScope) -> Result<Option<NftTableSnapshot>> {
    let name = intern_table_name(ctx.store_id()?);
    NftTableSnapshot::read(NftFamily::Inet, name, scope)
        .or_fail_with(|| format!("cannot read the nftables table `{name}`"))
}

/// Returns the name of a store's table. Several state directories may have tunnels on one host.
fn intern_table_name(store: StoreId) -> &'static str {
    static NAMES: Mutex<BTreeMap<String, &'static str>> = Mutex::new(BTreeMap::new());

    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    let entry = names.entry(format!("netpipe-tunnels-{store}"));
    entry.or_insert_with_key(|name| name.clone().leak())
}
