//! Telling neighbours of addresses, once they can be told.

use std::time::{Duration, Instant};

use crate::Executor;
use crate::kernel_error::add_link_vanished_hint;
use netpipe_base::{Result, ResultExt};
use netpipe_plan::NetnsSide;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::link::Link;
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::{announce, link};

/// Twice the longest forward delay a bridge can have (`BR_MAX_FORWARD_DELAY` in
/// net/bridge/br_private_stp.h), and some.
pub(super) const STP_FORWARDING_TIMEOUT: Duration = Duration::from_secs(65);

/// The longest that the kernel's link watch leaves a change of carrier lying, and some.
const LINK_RUNNING_TIMEOUT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    /// Waits until the port forwards. One that does not within the longest the protocol takes is
    /// left alone: the announcement may be lost, the attachment is good all the same.
    pub(super) fn wait_for_port_forwarding(&mut self, port: &IfName) -> Result<bool> {
        self.wait_for_forwarding_until(port, Instant::now() + STP_FORWARDING_TIMEOUT)?;
        Ok(false)
    }

    /// Sleeps on the kernel's events until a port of a bridge forwards; whether it came to that
    /// in time. A link that is no port has nothing to wait for.
    pub(super) fn wait_for_forwarding_until(
        &mut self,
        port: &IfName,
        end: Instant,
    ) -> Result<bool> {
        let cannot = || format!("cannot wait for `{port}` to forward");
        let events = LinkMonitor::subscribe().or_fail_with(cannot)?;
        loop {
            self.interrupt.fail_if_interrupted()?;
            let found = link::find(self.host, port.as_str()).or_fail_with(cannot)?;
            let waits = found.is_some_and(|link| {
                link.port_state
                    .is_some_and(|state| state != link::BR_STATE_FORWARDING)
            });
            if !waits || Instant::now() >= end {
                return Ok(!waits);
            }
            events
                .wait_for_change(self.interrupt, Some(end))
                .or_fail_with(cannot)?;
        }
    }

    /// Sleeps on the kernel's events until a link that has a carrier is ready to send, and
    /// the bridge it is a port of takes its frames. One that is not soon is left alone.
    ///
    /// Its message is made under the lock that the link watch holds while it looks after all
    /// links that changed: once one end of a pair is ready, the other is.
    pub fn wait_for_link_running(&mut self, side: NetnsSide, name: &IfName) -> Result<()> {
        let cannot = || format!("cannot wait for `{name}`");
        let end = Instant::now() + LINK_RUNNING_TIMEOUT;
        let interrupt = self.interrupt;
        let mut events = None;
        loop {
            interrupt.fail_if_interrupted()?;
            let found =
                link::find(self.netlink_for_side(side)?, name.as_str()).or_fail_with(cannot)?;
            let waits = |link: Link| {
                let is_disabled = link.port_state == Some(link::BR_STATE_DISABLED);
                link.carrier && (!link.running || is_disabled)
            };
            if !found.is_some_and(waits) || Instant::now() >= end {
                return Ok(());
            }
            match &events {
                // The port may have changed before the subscription, so look once more.
                None => events = Some(self.subscribe_link_events(side)?.or_fail_with(cannot)?),
                Some(events) => {
                    LinkMonitor::wait_for_change(events, interrupt, Some(end))
                        .or_fail_with(cannot)?;
                }
            }
        }
    }

    fn subscribe_link_events(&self, side: NetnsSide) -> Result<std::io::Result<LinkMonitor>> {
        match (side, &self.target) {
            (NetnsSide::Target, Some((netns, _))) => netns.run_inside(LinkMonitor::subscribe),
            _ => Ok(LinkMonitor::subscribe()),
        }
    }

    pub(super) fn announce_addresses(
        &mut self,
        dev: &IfName,
        port: Option<&IfName>,
        mac: Mac,
        addresses: &[std::net::IpAddr],
    ) -> Result<bool> {
        let cannot = || format!("cannot announce the addresses of `{dev}`");
        match port {
            Some(port) => self.wait_for_link_running(NetnsSide::Host, port)?,
            None => self.wait_for_link_running(NetnsSide::Target, dev)?,
        }
        let index = self
            .cached_ifindex(NetnsSide::Target, dev)?
            .or_fail_with(cannot)
            .map_err(add_link_vanished_hint)?;
        let netns = self.target_netns()?;
        let socket = netns
            .run_inside(|| announce::send_garp_and_na(index, mac, addresses))?
            .or_fail_with(cannot)?;
        self.spent.push(socket);
        Ok(true)
    }
}
