//! Tells a container's neighbours about its new addresses.
//!
//! An announcement is lost if it is sent too early: a new link needs a moment before it can send,
//! and a bridge port under spanning tree needs up to a minute. So most of this file is about
//! waiting.

use std::time::{Duration, Instant};

use crate::Executor;
use crate::kernel_error::add_link_vanished_hint;
use netpipe_base::{Result, ResultExt};
use netpipe_plan::NetnsSide;
use netpipe_spec::{IfName, Mac, OvsdbRemote};
use netpipe_sys::link::Link;
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::{announce, link, ovsdb};

/// How long to wait for a bridge port to forward: twice the maximum forward delay
/// (`BR_MAX_FORWARD_DELAY` in net/bridge/br_private_stp.h), plus a margin.
pub(super) const STP_FORWARDING_TIMEOUT: Duration = Duration::from_secs(65);

/// How long to wait for a link to run: the longest time that the kernel's linkwatch defers a
/// carrier change, plus a margin.
const LINK_RUNNING_TIMEOUT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    /// Waits until the bridge port is forwarding. Always returns `false`, because this step changes
    /// nothing.
    ///
    /// A timeout is not an error: the announcement may be lost, but the attachment still works.
    pub(super) fn wait_for_port_forwarding(
        &mut self,
        port: &IfName,
        ovs_db: Option<&OvsdbRemote>,
    ) -> Result<bool> {
        self.wait_for_bridge_port_forwarding(
            port,
            ovs_db,
            Instant::now() + STP_FORWARDING_TIMEOUT,
        )?;
        Ok(false)
    }

    /// Waits for events until a bridge port is forwarding, and returns whether that happened
    /// before `deadline`. Returns true at once for a link that is missing or not a bridge port.
    pub(super) fn wait_for_bridge_port_forwarding(
        &mut self,
        port: &IfName,
        ovs_db: Option<&OvsdbRemote>,
        deadline: Instant,
    ) -> Result<bool> {
        if let Some(db) = ovs_db {
            return self.with_ovsdb_client(self.interrupt, db, |client| {
                ovsdb::wait_for_port_forwarding(client, port.as_str(), deadline)
            });
        }

        let error_message = || format!("cannot wait for `{port}` to forward");
        let events = LinkMonitor::subscribe().or_fail_with(error_message)?;

        loop {
            self.interrupt.fail_if_interrupted()?;
            let current_link = link::find(self.host, port.as_str()).or_fail_with(error_message)?;
            let port_state = current_link.and_then(|link| link.port_state);
            if port_state.is_none_or(|state| state == link::BR_STATE_FORWARDING) {
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }

            events.wait_for_change(self.interrupt, Some(deadline)).or_fail_with(error_message)?;
        }
    }

    /// Waits for link events until a link that has a carrier is ready to send, and its bridge, if
    /// any, accepts its frames. A timeout is not an error.
    ///
    /// For a veth pair whose ends have different indexes, waiting for one end is enough. The kernel's
    /// linkwatch updates both under one lock, and the query for the link needs that lock too.
    pub fn wait_for_link_running(&mut self, side: NetnsSide, name: &IfName) -> Result<()> {
        let error_message = || cannot_wait_message(name);
        let deadline = Instant::now() + LINK_RUNNING_TIMEOUT;
        if self.can_stop_waiting_for_link(side, name, deadline)? {
            return Ok(());
        }

        // The link may change before the subscription begins, so check it again before waiting.
        let subscription = match (side, &self.target) {
            (NetnsSide::Target, Some((netns, _))) => netns.run_inside(LinkMonitor::subscribe)?,
            _ => LinkMonitor::subscribe(),
        };
        let events = subscription.or_fail_with(error_message)?;
        while !self.can_stop_waiting_for_link(side, name, deadline)? {
            events.wait_for_change(self.interrupt, Some(deadline)).or_fail_with(error_message)?;
        }
        Ok(())
    }

    /// Returns whether the link is ready, has no carrier or is missing, or `deadline` has passed.
    fn can_stop_waiting_for_link(
        &mut self,
        side: NetnsSide,
        name: &IfName,
        deadline: Instant,
    ) -> Result<bool> {
        self.interrupt.fail_if_interrupted()?;
        let current_link = link::find(self.netlink_for_side(side)?, name.as_str())
            .or_fail_with(|| cannot_wait_message(name))?;
        // A link with a carrier is about to become usable, once the kernel has marked it as running
        // and its bridge has enabled the port. Without a carrier there is nothing to wait for.
        let is_coming_up = |link: Link| {
            let is_disabled = link.port_state == Some(link::BR_STATE_DISABLED);
            link.carrier && (!link.running || is_disabled)
        };
        Ok(!current_link.is_some_and(is_coming_up) || Instant::now() >= deadline)
    }

    /// Sends a gratuitous ARP or an unsolicited neighbour advertisement for each address from
    /// `dev`, once the link or its bridge `port` can send. Always returns `true`.
    pub(super) fn announce_addresses(
        &mut self,
        dev: &IfName,
        port: Option<&IfName>,
        mac: Mac,
        addresses: &[std::net::IpAddr],
    ) -> Result<bool> {
        let error_message = || format!("cannot announce the addresses of `{dev}`");
        match port {
            Some(port) => self.wait_for_link_running(NetnsSide::Host, port)?,
            None => self.wait_for_link_running(NetnsSide::Target, dev)?,
        }

        let index = self
            .cached_ifindex(NetnsSide::Target, dev)?
            .or_fail_with(error_message)
            .map_err(add_link_vanished_hint)?;
        let netns = self.target_netns()?;
        let socket = netns
            .run_inside(|| announce::send_garp_and_na(index, mac, addresses))?
            .or_fail_with(error_message)?;
        self.used_sockets.push(socket);
        Ok(true)
    }
}

fn cannot_wait_message(name: &IfName) -> String {
    format!("cannot wait for `{name}`")
}
