//! Watches Open vSwitch databases for changes, which produce no kernel events.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;

use crate::inbox::WorkInbox;
use netpipe_base::lock_ignoring_poison;
use netpipe_reconcile::WatchKey;
use netpipe_spec::OvsdbRemote;
use netpipe_sys::ovsdb::OvsdbClient;
use netpipe_sys::signal::Interrupt;

#[derive(Default)]
pub struct OvsdbWatchers(Arc<Mutex<BTreeSet<OvsdbRemote>>>);

impl OvsdbWatchers {
    /// Starts a thread that watches an Open vSwitch database, unless one is running. The thread
    /// ends when the database server exits. The agent's checks then fail, and each retry calls this
    /// function again.
    pub fn ensure_watching(&self, database: OvsdbRemote, inbox: &Arc<WorkInbox>) {
        if !lock_ignoring_poison(&self.0).insert(database.clone()) {
            return;
        }

        let watched = self.0.clone();
        let inbox = inbox.clone();
        thread::spawn(move || {
            let mut received_update = false;
            let result =
                OvsdbClient::connect(&database, &Interrupt::default()).and_then(|mut client| {
                    client.watch_bridges_and_ports(|names| {
                        received_update = true;
                        inbox.enqueue_subscribers(&names.into_iter().map(WatchKey::Link).collect());
                    })
                });

            tracing::debug!(ended = ?result, "cannot receive Open vSwitch events");
            lock_ignoring_poison(&watched).remove(&database);
            if received_update {
                inbox.enqueue_subscribers(&[WatchKey::Switch(database)].into());
            }
        });
    }
}
