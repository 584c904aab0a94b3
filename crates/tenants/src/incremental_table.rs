//! Plans *patches* to a router's tables of access lists and of services, which are too large to be
//! replaced whenever a container starts or stops. A patch changes only the chains and set elements
//! that differ. A table is replaced only if its fixed part, its *layout*, is damaged.

use std::collections::{BTreeMap, BTreeSet};

use crate::change_plan::PlannedChange;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_lookup::router::open_named_netns_if_exists;
use netpipe_plan::router::names;
use netpipe_plan::router::stale::StaleRouterFirewallState;
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::{
    DesiredTableContents, NftTable, NftTablePatch, NftTableSnapshot, OpenNftTable,
};
use netpipe_sys::netns::Netns;

pub(crate) struct PatchableNftTableDefinition {
    pub name: &'static str,
    /// What the table holds, as a singular noun for messages.
    pub noun: &'static str,
    /// Builds the table's fixed part, which does not depend on the attachments.
    pub layout: fn(StoreId) -> NftTable,
    pub describe: fn(&NftTablePatch) -> String,
    /// Returns the connections and set elements that a patch makes stale.
    pub stale: fn(&NftTablePatch) -> StaleRouterFirewallState,
}

#[derive(Clone, Copy)]
enum TableCondition {
    Missing,
    /// The table's fixed part differs from its layout.
    Damaged,
    Intact,
}

impl PatchableNftTableDefinition {
    pub fn build_table_read_error_context(&self) -> impl Fn() -> String {
        || format!("cannot read the nftables table `{}`", self.name)
    }

    /// Returns `None` if the router or the table does not exist.
    pub fn open_nft_table_in_netns(&self, router: Option<&Netns>) -> Result<Option<OpenNftTable>> {
        let Some(netns) = router else {
            return Ok(None);
        };
        netns
            .run_inside(|| OpenNftTable::open(self.name))?
            .or_fail_with(self.build_table_read_error_context())
    }

    pub fn open_nft_table_in_tenant_router(
        &self,
        ctx: &Context,
        tenant: &TenantName,
    ) -> Result<Option<OpenNftTable>> {
        self.open_nft_table_in_netns(
            open_named_netns_if_exists(&names::router_netns_name(tenant, ctx.store_id()?))?
                .as_ref(),
        )
    }

    /// `snapshot` may be just a part of the table. Returns `None` if it already matches `desired`.
    pub fn plan_patch(
        &self,
        store: StoreId,
        tenant: &TenantName,
        snapshot: &NftTableSnapshot,
        desired: DesiredTableContents,
    ) -> Option<PlannedChange> {
        let patch = NftTablePatch::from_diff((self.layout)(store), snapshot, desired);
        (!patch.is_empty()).then(|| {
            self.wrap_patch_in_planned_change(store, tenant, (self.describe)(&patch), patch)
        })
    }

    /// Reads the whole table, and compares it with the result of `build_desired`, which returns
    /// `None` if no table is needed. The kernel is read first, so the records that `build_desired`
    /// reads are at least as new as the table. `build_desired` gets the table's contents, which are
    /// empty unless the table is intact, and may edit them before the comparison.
    pub fn plan_full_sync(
        &self,
        store: StoreId,
        tenant: &TenantName,
        table: Option<OpenNftTable>,
        build_desired: impl FnOnce(&mut NftTableSnapshot) -> Result<Option<DesiredTableContents>>,
    ) -> Result<Option<PlannedChange>> {
        let layout = (self.layout)(store);
        let (condition, mut snapshot) = self.read_whole_table(table, &layout)?;

        let Some(desired) = build_desired(&mut snapshot)? else {
            return Ok(match condition {
                TableCondition::Missing => None,
                TableCondition::Damaged | TableCondition::Intact => {
                    Some(self.plan_deletion(store, tenant))
                }
            });
        };
        let problem = match condition {
            TableCondition::Intact => return Ok(self.plan_patch(store, tenant, &snapshot, desired)),
            TableCondition::Damaged => "is damaged",
            TableCondition::Missing => "is missing",
        };

        let Self { name, noun, .. } = self;
        let description = format!("the nftables table `{name}` of the {noun}s {problem}");
        let replacement = NftTablePatch::new_patch_recreating_table(layout, desired);
        Ok(Some(self.wrap_patch_in_planned_change(store, tenant, description, replacement)))
    }

    fn read_whole_table(
        &self,
        table: Option<OpenNftTable>,
        layout: &NftTable,
    ) -> Result<(TableCondition, NftTableSnapshot)> {
        let Some(mut table) = table else {
            return Ok((TableCondition::Missing, NftTableSnapshot::default()));
        };
        let snapshot =
            table.read_snapshot(layout).or_fail_with(self.build_table_read_error_context())?;
        Ok(match snapshot {
            Some(snapshot) => (TableCondition::Intact, snapshot),
            None => (TableCondition::Damaged, NftTableSnapshot::default()),
        })
    }

    pub fn plan_deletion(&self, store: StoreId, tenant: &TenantName) -> PlannedChange {
        let description = format!("no {} needs the nftables table `{}`", self.noun, self.name);
        let netns = RouterStepNetns::Router(names::router_netns_name(tenant, store));
        let known_elements = BTreeSet::new();
        let step = RouterStep::DelTable(self.name, known_elements);
        PlannedChange::from_step(description, &netns, step)
    }

    pub fn wrap_patch_in_planned_change(
        &self,
        store: StoreId,
        tenant: &TenantName,
        description: String,
        patch: NftTablePatch,
    ) -> PlannedChange {
        let netns = RouterStepNetns::Router(names::router_netns_name(tenant, store));
        let stale = (self.stale)(&patch);
        PlannedChange::from_step(description, &netns, RouterStep::PatchTable(patch, stale))
    }
}

/// Groups `records`, and the attachments that they replace, by tenant, because each tenant's router
/// has tables of its own to patch. Skips attachments that have no tenant.
pub(crate) fn group_attachments_by_tenant<'r>(
    records: &[&'r AttachmentRecord],
) -> BTreeMap<&'r TenantName, Vec<&'r AttachmentRecord>> {
    let mut by_tenant: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for record in
        records.iter().flat_map(|record| [Some(*record), record.replaces.as_deref()]).flatten()
    {
        if let Some(tenant) = &record.tenant {
            by_tenant.entry(tenant).or_default().push(record);
        }
    }
    by_tenant
}
