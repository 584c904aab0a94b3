//! Runs the steps for Open vSwitch.

use crate::Executor;
use netpipe_base::{Context, Result};
use netpipe_plan::OvsStep;
use netpipe_spec::{IfName, OvsdbRemote};
use netpipe_sys::ovsdb::{self, Client};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{addr, ethtool, link};

impl Executor<'_> {
    pub(super) fn ovs(&mut self, step: &OvsStep) -> Result<bool> {
        // Undo is not interrupted.
        let (hears, uninterrupted) = (self.interrupt, Interrupt::default());
        match step {
            OvsStep::AddBridge { db, bridge } => {
                self.indices.clear();
                self.switch(hears, db, |client| ovsdb::add_bridge(client, bridge))
                    .map(|()| true)
            }
            OvsStep::DelBridge {
                db,
                name,
                mark,
                only_unused,
            } => {
                if *only_unused && self.has_address(name)? {
                    return Ok(false);
                }
                self.indices.clear();
                self.switch(&uninterrupted, db, |client| {
                    ovsdb::delete_bridge(client, name, mark, *only_unused)
                })
            }
            OvsStep::MarkBridge { db, name, mark, .. } => self
                .switch(&uninterrupted, db, |client| {
                    ovsdb::set_mark(client, name, mark)
                })
                .map(|()| true),
            OvsStep::SetBridge {
                db,
                name,
                setting,
                before,
            } => self
                .switch(&uninterrupted, db, |client| {
                    ovsdb::set_bridge(client, name, *setting, *before)
                })
                .map(|()| true),
            OvsStep::AddPort { db, port } => self
                .switch(hears, db, |client| ovsdb::add_port(client, port))
                .map(|()| true),
            OvsStep::SetPort { db, port, before } => self
                .switch(&uninterrupted, db, |client| {
                    ovsdb::set_port(client, port, before)
                })
                .map(|()| true),
            OvsStep::DelPort { db, name, mark } => self.switch(&uninterrupted, db, |client| {
                ovsdb::delete_port(client, name, mark)
            }),
            OvsStep::WholeChecksums { dev } => self.whole_checksums(dev).map(|()| true),
        }
    }

    fn whole_checksums(&mut self, dev: &IfName) -> Result<()> {
        let netns = self.netns()?;
        netns
            .run(|| ethtool::set_tx_checksum(dev, false))?
            .or_failed(|| format!("cannot turn off the checksum offload of `{dev}`"))
    }

    /// Uses the connection that the steps before have opened; `interrupt` ends the waits for the
    /// switch. One on which something failed may be out of step, and is not used again.
    fn switch<T>(
        &mut self,
        interrupt: &Interrupt,
        db: &OvsdbRemote,
        work: impl FnOnce(&mut Client) -> Result<T>,
    ) -> Result<T> {
        let kept = self.switch.take().filter(|client| client.remote() == db);
        let mut client = match kept {
            Some(client) => client,
            None => Client::connect(db, interrupt)?,
        };
        client.listen_to(interrupt);
        let done = work(&mut client)?;
        self.switch = Some(client);
        Ok(done)
    }

    fn has_address(&mut self, name: &IfName) -> Result<bool> {
        let cannot = || format!("cannot read the addresses of `{name}`");
        let Some(found) = link::find(self.host, name.as_str()).or_failed(cannot)? else {
            return Ok(false);
        };
        let addresses = addr::list(self.host).or_failed(cannot)?;
        Ok(addresses
            .iter()
            .any(|address| address.link == found.index && !address.is_automatic()))
    }
}
