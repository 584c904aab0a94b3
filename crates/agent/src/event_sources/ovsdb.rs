//! The changes in the databases of Open vSwitch, which the kernel does not see.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;

use crate::inbox::WorkInbox;
use netpipe_base::lock_ignoring_poison;
use netpipe_reconcile::WatchKey;
use netpipe_spec::OvsdbRemote;
use netpipe_sys::ovsdb::OvsdbClient;
use netpipe_sys::signal::Interrupt;

/// The databases that are followed.
#[derive(Default)]
pub struct OvsdbWatchers(Arc<Mutex<BTreeSet<OvsdbRemote>>>);

impl OvsdbWatchers {
    /// Follows a database until its server ends. Then its objects fail, and each retry comes here again.
    pub fn ensure_watching(&self, database: OvsdbRemote, inbox: &Arc<WorkInbox>) {
        if !lock_ignoring_poison(&self.0).insert(database.clone()) {
            return;
        }
        let followed = self.0.clone();
        let inbox = inbox.clone();
        thread::spawn(move || {
            let mut is_heard = false;
            let ended =
                OvsdbClient::connect(&database, &Interrupt::default()).and_then(|mut client| {
                    client.watch_bridges_and_ports(|names| {
                        is_heard = true;
                        inbox.enqueue_subscribers(&names.into_iter().map(WatchKey::Link).collect());
                    })
                });
            tracing::debug!(?ended, "no events of Open vSwitch");
            lock_ignoring_poison(&followed).remove(&database);
            if is_heard {
                inbox.enqueue_subscribers(&[WatchKey::Switch(database)].into());
            }
        });
    }
}
