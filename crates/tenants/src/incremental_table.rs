//! Compares the two tables of a router that are too large to be replaced for each change: access lists and services.

use std::collections::BTreeMap;

use crate::change_plan::PlannedChange;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::router::open_named_netns_if_exists;
use netpipe_plan::router::names;
use netpipe_plan::router::stale::StaleFlowsAndSetElements;
use netpipe_plan::{HostOrRouterNetns, RouterStep};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::{
    DesiredChainsAndElements, NftTable, NftTablePatch, NftTableSnapshot, OpenNftTable,
};
use netpipe_sys::netns::Netns;

pub(crate) struct PatchableNftTableDefinition {
    pub name: &'static str,
    /// One of the things that the table has, for messages.
    pub noun: &'static str,
    pub layout: fn(StoreId) -> NftTable,
    pub describe: fn(&NftTablePatch) -> String,
    pub stale: fn(&NftTablePatch) -> StaleFlowsAndSetElements,
}

impl PatchableNftTableDefinition {
    pub fn read_error_message(&self) -> impl Fn() -> String {
        || format!("cannot read the nftables table `{}`", self.name)
    }

    /// None if the router or the table is missing.
    pub fn open_in_netns(&self, router: Option<&Netns>) -> Result<Option<OpenNftTable>> {
        let open = router.map(|netns| netns.run_inside(|| OpenNftTable::open(self.name)));
        open.transpose()?
            .unwrap_or(Ok(None))
            .or_fail_with(self.read_error_message())
    }

    pub fn open_for_tenant(
        &self,
        ctx: &Context,
        tenant: &TenantName,
    ) -> Result<Option<OpenNftTable>> {
        self.open_in_netns(
            open_named_netns_if_exists(&names::router_netns_name(tenant, ctx.store_id()?))?
                .as_ref(),
        )
    }

    /// The change that turns the `seen` part of the table into the `wanted` one.
    pub fn plan_patch(
        &self,
        store: StoreId,
        tenant: &TenantName,
        snapshot: &NftTableSnapshot,
        wanted: DesiredChainsAndElements,
    ) -> Option<PlannedChange> {
        let patch = NftTablePatch::from_diff((self.layout)(store), snapshot, wanted);
        (!patch.is_empty())
            .then(|| self.patch_to_change(store, tenant, (self.describe)(&patch), patch))
    }

    /// Reads the whole table, and compares it with the answer of `wanted`, which is none if no table is needed. The
    /// kernel is read first, so the records that `wanted` reads are at least as new as the table.
    pub fn plan_full_sync(
        &self,
        store: StoreId,
        tenant: &TenantName,
        table: Option<OpenNftTable>,
        wanted: impl FnOnce(&mut NftTableSnapshot) -> Result<Option<DesiredChainsAndElements>>,
    ) -> Result<Option<PlannedChange>> {
        let layout = (self.layout)(store);
        let Self { name, noun, .. } = self;
        let seen = table.map(|mut table| table.read_snapshot(&layout));
        let seen = seen.transpose().or_fail_with(self.read_error_message())?;
        let exists = seen.is_some();
        let has_layout = matches!(seen, Some(Some(_)));
        let mut seen = seen.flatten().unwrap_or_default();
        Ok(match wanted(&mut seen)? {
            None => exists.then(|| self.plan_deletion(store, tenant)),
            Some(wanted) if has_layout => self.plan_patch(store, tenant, &seen, wanted),
            Some(wanted) => {
                let how = if exists { "is damaged" } else { "is missing" };
                let line = format!("the nftables table `{name}` of the {noun}s {how}");
                Some(self.patch_to_change(
                    store,
                    tenant,
                    line,
                    NftTablePatch::new_replacement(layout, wanted),
                ))
            }
        })
    }

    pub fn plan_deletion(&self, store: StoreId, tenant: &TenantName) -> PlannedChange {
        let line = format!("no {} needs the nftables table `{}`", self.noun, self.name);
        let within = HostOrRouterNetns::Router(names::router_netns_name(tenant, store));
        PlannedChange::from_step(line, &within, RouterStep::DelTable(self.name, [].into()))
    }

    pub fn patch_to_change(
        &self,
        store: StoreId,
        tenant: &TenantName,
        line: String,
        patch: NftTablePatch,
    ) -> PlannedChange {
        let within = HostOrRouterNetns::Router(names::router_netns_name(tenant, store));
        let stale = (self.stale)(&patch);
        PlannedChange::from_step(line, &within, RouterStep::PatchTable(patch, stale))
    }
}

/// These attachments and those that they replace, by tenant.
pub(crate) fn group_attachments_by_tenant<'r>(
    records: &[&'r AttachmentRecord],
) -> BTreeMap<&'r TenantName, Vec<&'r AttachmentRecord>> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let records = records
        .iter()
        .flat_map(|it| [Some(*it), it.replaces.as_deref()]);
    for record in records.flatten() {
        if let Some(tenant) = &record.tenant {
            all.entry(tenant).or_default().push(record);
        }
    }
    all
}
