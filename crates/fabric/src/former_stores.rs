//! Keeps deleted records from returning when a host enters or leaves a fabric. A host that has left
//! a fabric joins it again as a new host, whose deletions do not concern the others.

use std::collections::BTreeSet;

use crate::admin;
use crate::enrolment::LockedLocalHost;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::FabricMembership;
use netpipe_host::record_transfer::departure::{Absence, Departure, FormerStoresFile, HostInStore};
use netpipe_host::record_transfer::import::ImportUndoLog;
use netpipe_host::record_transfer::late_changes::{
    RecordChangesDuringStoreMove, read_store_revision,
};
use netpipe_host::record_transfer::leftovers::{
    EvidenceOfLeavingStoreEarlier, Leftovers, put_departure_marker,
};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::keys;
use netpipe_store::local::STORE_FILE_NAME;
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_store::{Kv, LocalKv};

/// A new host's return to an etcd that it has left earlier.
pub struct ReturnToEtcd {
    departure: EvidenceOfLeavingStoreEarlier,
    kv: Box<dyn Kv>,
    leftovers: Leftovers,
    imported: KeyValueMap,
}

impl ReturnToEtcd {
    /// Deletes the host's outdated records, after its admission has imported the current ones.
    /// Returns `None` if the host has not left that etcd.
    pub fn delete_hosts_outdated_etcd_records(
        host: &LockedLocalHost<'_>,
        membership: &FabricMembership,
    ) -> Result<Option<Self>> {
        let ctx = &host.standalone_ctx;
        if membership.etcd.is_none() {
            return Ok(None);
        }
        // Such a host keeps its records in the etcd already, and has imported none.
        if is_embedded_store_taken_over_by_server(&ctx.state_dir)
            || ctx.records.open_local_copy().is_some()
        {
            return Ok(None);
        }

        let configured = ctx.records.shared_store_config();
        let remote = admin::store_client_config_as_manager(&ctx.state_dir, membership, configured)?;
        // Writes under the host's own name would make it look as if it had republished its records.
        let kv = remote.connect("@managers", None)?;
        let store = HostInStore::new(&membership.name, Some(&remote));
        let may_have_other_urls = false;
        let departure =
            EvidenceOfLeavingStoreEarlier::find(ctx, &store, &*kv, may_have_other_urls)?;
        let node = kv.get(&keys::node_enrolment_key(&membership.name))?;
        let (Some(departure), Some(node)) = (departure, node) else {
            return Ok(None);
        };

        let imported = host.imported_records.get().cloned().unwrap_or_default();
        let leftovers =
            departure.delete_leftovers_after_import(&*kv, &imported, node.mod_revision)?;
        Ok(Some(Self { departure, kv, leftovers, imported }))
    }

    /// Ends the return, once nothing can roll the admission back.
    pub fn finish(self, ctx: &Context) {
        self.leftovers.print_warnings(ctx, &self.imported);
        if let Err(error) = self.departure.forget(ctx, &*self.kv) {
            ctx.warn(format!("this host still counts as gone from the etcd: {error}"));
        }
    }
}

/// Repeats in the fabric's store, that of `ctx`, what has changed in the embedded store since the
/// host's records were read for the import.
pub fn import_late_changes(host: &LockedLocalHost<'_>, ctx: &Context) -> Result<()> {
    let Some(before) = host.imported_records.get() else {
        return Ok(());
    };
    let after = host.read_embedded_records()?;
    if *before == after {
        return Ok(());
    }

    let kv = ctx.records.kv()?;
    let changes = RecordChangesDuringStoreMove {
        host: &ctx.host,
        before,
        after: &after,
        still_stored: &BTreeSet::new(),
        import_revision: read_store_revision(kv)?,
    };
    changes.apply(kv, &mut ImportUndoLog::default())
}

/// Notes that the host takes `records` from its fabric's etcd, if any, to the embedded store.
pub fn remember_departure_from_etcd(
    host: &LockedLocalHost<'_>,
    records: &KeyValueMap,
) -> Result<()> {
    let name = &host.standalone_ctx.host;
    let mut departures = FormerStoresFile::read(host.state_dir())?;
    departures.remove(&HostInStore::new(name, None));
    if let Some(etcd) = host.membership.as_ref().and_then(|membership| membership.etcd.as_ref()) {
        let store = HostInStore::new(name, Some(&etcd.to_store_config_without_credentials()?));
        let mut departure = Departure::new(store, records);
        // What the host deletes after leaving is only its own copy of the fabric's records.
        departure.update_absences(|_, _| Some(Absence::LeftBehind));
        departures.insert(departure);
    }
    departures.write()
}

/// Marks the embedded store's records, which date from before the join, as outdated.
pub fn mark_embedded_store_records_outdated(host: &LockedLocalHost<'_>) -> Result<()> {
    let state_dir = host.state_dir();
    if !state_dir.join(STORE_FILE_NAME).exists()
        || is_embedded_store_taken_over_by_server(state_dir)
    {
        return Ok(());
    }
    put_departure_marker(&host.standalone_ctx, &LocalKv::open(state_dir)?).map(drop)
}
