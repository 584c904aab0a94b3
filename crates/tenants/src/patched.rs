//! Compares the two tables of a router that are too large to be replaced for each change: access lists and services.

use std::collections::BTreeMap;

use crate::change::Change;
use netpipe_base::{Context as _, Result};
use netpipe_context::Context;
use netpipe_plan::router::names;
use netpipe_plan::router::stale::Stale;
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::router::find;
use netpipe_spec::{StoreId, TenantName};
use netpipe_sys::firewall::{NftTable, OpenTable, Patch, Pieces, SeenTable};
use netpipe_sys::netns::Netns;

pub(crate) struct PatchedTable {
    pub name: &'static str,
    /// One of the things that the table has, for messages.
    pub noun: &'static str,
    pub layout: fn(StoreId) -> NftTable,
    pub describe: fn(&Patch) -> String,
    pub stale: fn(&Patch) -> Stale,
}

impl PatchedTable {
    pub fn cannot_read(&self) -> impl Fn() -> String {
        || format!("cannot read the nftables table `{}`", self.name)
    }

    /// None if the router or the table is missing.
    pub fn open(&self, router: Option<&Netns>) -> Result<Option<OpenTable>> {
        let open = router.map(|netns| netns.run(|| OpenTable::open(self.name)));
        open.transpose()?
            .unwrap_or(Ok(None))
            .or_failed(self.cannot_read())
    }

    pub fn of_tenant(&self, ctx: &Context, tenant: &TenantName) -> Result<Option<OpenTable>> {
        self.open(find(&names::netns(tenant, ctx.store_id()?))?.as_ref())
    }

    /// The change that turns the `seen` part of the table into the `wanted` one.
    pub fn patch(
        &self,
        store: StoreId,
        tenant: &TenantName,
        seen: &SeenTable,
        wanted: Pieces,
    ) -> Option<Change> {
        let patch = Patch::between((self.layout)(store), seen, wanted);
        (!patch.is_empty()).then(|| self.change(store, tenant, (self.describe)(&patch), patch))
    }

    /// Reads the whole table, and compares it with the answer of `wanted`, which is none if no table is needed. The
    /// kernel is read first, so the records that `wanted` reads are at least as new as the table.
    pub fn compare(
        &self,
        store: StoreId,
        tenant: &TenantName,
        table: Option<OpenTable>,
        wanted: impl FnOnce(&mut SeenTable) -> Result<Option<Pieces>>,
    ) -> Result<Option<Change>> {
        let (layout, Self { name, noun, .. }) = ((self.layout)(store), self);
        let seen = table.map(|mut table| table.read_all(&layout));
        let seen = seen.transpose().or_failed(self.cannot_read())?;
        let (exists, has_layout) = (seen.is_some(), matches!(seen, Some(Some(_))));
        let mut seen = seen.flatten().unwrap_or_default();
        Ok(match wanted(&mut seen)? {
            None => exists.then(|| self.removal(store, tenant)),
            Some(wanted) if has_layout => self.patch(store, tenant, &seen, wanted),
            Some(wanted) => {
                let how = if exists { "is damaged" } else { "is missing" };
                let line = format!("the nftables table `{name}` of the {noun}s {how}");
                Some(self.change(store, tenant, line, Patch::anew(layout, wanted)))
            }
        })
    }

    pub fn removal(&self, store: StoreId, tenant: &TenantName) -> Change {
        let line = format!("no {} needs the nftables table `{}`", self.noun, self.name);
        let within = Within::Router(names::netns(tenant, store));
        Change::step(line, &within, RouterStep::DelTable(self.name, [].into()))
    }

    pub fn change(
        &self,
        store: StoreId,
        tenant: &TenantName,
        line: String,
        patch: Patch,
    ) -> Change {
        let within = Within::Router(names::netns(tenant, store));
        let stale = (self.stale)(&patch);
        Change::step(line, &within, RouterStep::PatchTable(patch, stale))
    }
}

/// These attachments and those that they replace, by tenant.
pub(crate) fn by_tenant<'r>(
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
