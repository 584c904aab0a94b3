//! Runs the steps of a plan that change Open vSwitch. One connection to its database serves a whole
//! series of steps. Other programs share the database, so a deletion spares rows without the mark.

use crate::Executor;
use netpipe_base::{Result, ResultExt};
use netpipe_plan::OvsStep;
use netpipe_spec::{IfName, OvsdbRemote};
use netpipe_sys::ovsdb::{self, OvsBridgeDeletion, OvsdbClient};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{addr, ethtool, link};

impl Executor<'_> {
    pub(super) fn apply_ovs_step(&mut self, step: &OvsStep) -> Result<bool> {
        // Only adding a bridge or a port can be interrupted: the other steps may be part of a
        // rollback.
        let user_interrupt = self.interrupt;
        let no_interrupt = Interrupt::default();
        match step {
            OvsStep::AddBridge { db, bridge } => {
                self.ifindex_cache.clear();
                self.with_ovsdb_client(user_interrupt, db, |client| {
                    ovsdb::add_bridge(client, bridge)
                })
                .map(|()| true)
            }
            OvsStep::DelBridge { db, name, mark, only_unused } => {
                let deletion = if *only_unused {
                    // Keep a bridge that has an address: the host itself uses it, even if no
                    // container does.
                    if self.host_link_has_address(name)? {
                        return Ok(false);
                    }
                    OvsBridgeDeletion::OnlyIfUnused
                } else {
                    OvsBridgeDeletion::WithPorts
                };
                self.ifindex_cache.clear();
                self.with_ovsdb_client(&no_interrupt, db, |client| {
                    ovsdb::delete_bridge_if_owned(client, name, mark, deletion)
                })
            }
            OvsStep::MarkBridge { db, name, mark, .. } => self
                .with_ovsdb_client(&no_interrupt, db, |client| {
                    ovsdb::set_bridge_owner_mark(client, name, mark)
                })
                .map(|()| true),
            OvsStep::SetBridge { db, name, setting, before } => self
                .with_ovsdb_client(&no_interrupt, db, |client| {
                    ovsdb::apply_bridge_setting(client, name, *setting, *before)
                })
                .map(|()| true),
            OvsStep::AddPort { db, port } => self
                .with_ovsdb_client(user_interrupt, db, |client| ovsdb::add_port(client, port))
                .map(|()| true),
            OvsStep::SetPort { db, port, before } => self
                .with_ovsdb_client(&no_interrupt, db, |client| {
                    ovsdb::update_port(client, port, before)
                })
                .map(|()| true),
            OvsStep::DelPort { db, name, mark } => {
                self.with_ovsdb_client(&no_interrupt, db, |client| {
                    ovsdb::delete_port_if_owned(client, name, mark)
                })
            }
            OvsStep::PinMac { db, bridge, port, vlan, mac } => {
                ovsdb::pin_mac(db, bridge, port, *vlan, *mac, &no_interrupt).map(|()| true)
            }
            OvsStep::DisableChecksumOffload { dev } => {
                self.disable_tx_checksum_offload(dev).map(|()| true)
            }
        }
    }

    fn disable_tx_checksum_offload(&mut self, dev: &IfName) -> Result<()> {
        let netns = self.target_netns()?;
        netns
            .run_inside(|| ethtool::set_tx_checksum(dev, false))?
            .or_fail_with(|| format!("cannot turn off the checksum offload of `{dev}`"))
    }

    /// Runs `work` with the OVSDB connection from earlier steps, or with a new connection.
    ///
    /// `interrupt` ends waits for Open vSwitch. After a failure the connection may be out of sync,
    /// so it is not reused.
    pub(super) fn with_ovsdb_client<T>(
        &mut self,
        interrupt: &Interrupt,
        db: &OvsdbRemote,
        work: impl FnOnce(&mut OvsdbClient) -> Result<T>,
    ) -> Result<T> {
        let cached = self.ovsdb_client.take().filter(|client| client.remote() == db);
        let mut client = match cached {
            Some(client) => client,
            None => OvsdbClient::connect(db, interrupt)?,
        };

        client.set_interrupt(interrupt);
        let value = work(&mut client)?;
        self.ovsdb_client = Some(client);
        Ok(value)
    }

    /// Returns whether the host link exists and has an address other than an IPv6 link-local one.
    fn host_link_has_address(&mut self, name: &IfName) -> Result<bool> {
        let error_message = || format!("cannot read the addresses of `{name}`");
        let Some(host_link) = link::find(self.host, name.as_str()).or_fail_with(error_message)?
        else {
            return Ok(false);
        };
        let addresses = addr::list(self.host).or_fail_with(error_message)?;
        Ok(addresses
            .iter()
            .any(|address| address.link == host_link.index && !address.is_ipv6_link_local()))
    }
}
