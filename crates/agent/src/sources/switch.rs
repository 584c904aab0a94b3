//! The changes in the databases of Open vSwitch, which the kernel does not see.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;

use crate::inbox::Inbox;
use netpipe_base::locked;
use netpipe_reconcile::Topic;
use netpipe_spec::OvsdbRemote;
use netpipe_sys::ovsdb::Client;
use netpipe_sys::signal::Interrupt;

/// The databases that are followed.
#[derive(Default)]
pub struct Switches(Arc<Mutex<BTreeSet<OvsdbRemote>>>);

impl Switches {
    /// Follows a database until its server ends. Then its objects fail, and each retry comes here again.
    pub fn add(&self, database: OvsdbRemote, inbox: &Arc<Inbox>) {
        if !locked(&self.0).insert(database.clone()) {
            return;
        }
        let (followed, inbox) = (self.0.clone(), inbox.clone());
        thread::spawn(move || {
            let mut is_heard = false;
            let ended = Client::connect(&database, &Interrupt::default()).and_then(|mut client| {
                client.follow(|names| {
                    is_heard = true;
                    inbox.publish(&names.into_iter().map(Topic::Link).collect());
                })
            });
            tracing::debug!(?ended, "no events of Open vSwitch");
            locked(&followed).remove(&database);
            if is_heard {
                inbox.publish(&[Topic::Switch(database)].into());
            }
        });
    }
}
