//! Telling neighbours of addresses, once they can be told.

use std::time::{Duration, Instant};

use crate::Executor;
use crate::refusal::vanished;
use netpipe_base::{Context, Result};
use netpipe_plan::Side;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::link::Link;
use netpipe_sys::monitor::LinkEvents;
use netpipe_sys::{announce, link};

/// Twice the longest forward delay a bridge can have (`BR_MAX_FORWARD_DELAY` in
/// net/bridge/br_private_stp.h), and some.
pub(super) const LONGEST_LEARNING: Duration = Duration::from_secs(65);

/// The longest that the kernel's link watch leaves a change of carrier lying, and some.
const LINK_WATCH: Duration = Duration::from_secs(3);

impl Executor<'_> {
    /// Waits until the port forwards. One that does not within the longest the protocol takes is
    /// left alone: the announcement may be lost, the attachment is good all the same.
    pub(super) fn await_forwarding(&mut self, port: &IfName) -> Result<bool> {
        self.forwards_by(port, Instant::now() + LONGEST_LEARNING)?;
        Ok(false)
    }

    /// Sleeps on the kernel's events until a port of a bridge forwards; whether it came to that
    /// in time. A link that is no port has nothing to wait for.
    pub(super) fn forwards_by(&mut self, port: &IfName, end: Instant) -> Result<bool> {
        let cannot = || format!("cannot wait for `{port}` to forward");
        let events = LinkEvents::subscribe().or_failed(cannot)?;
        loop {
            self.interrupt.check()?;
            let found = link::find(self.host, port.as_str()).or_failed(cannot)?;
            let waits = found.is_some_and(|link| {
                link.port_state
                    .is_some_and(|state| state != link::FORWARDING)
            });
            if !waits || Instant::now() >= end {
                return Ok(!waits);
            }
            events.sleep(self.interrupt, Some(end)).or_failed(cannot)?;
        }
    }

    /// Sleeps on the kernel's events until a link that has a carrier is ready to send, and
    /// the bridge it is a port of takes its frames. One that is not soon is left alone.
    ///
    /// Its message is made under the lock that the link watch holds while it looks after all
    /// links that changed: once one end of a pair is ready, the other is.
    pub fn await_running(&mut self, side: Side, name: &IfName) -> Result<()> {
        let cannot = || format!("cannot wait for `{name}`");
        let end = Instant::now() + LINK_WATCH;
        let interrupt = self.interrupt;
        let mut events = None;
        loop {
            interrupt.check()?;
            let found = link::find(self.netlink(side)?, name.as_str()).or_failed(cannot)?;
            let waits = |link: Link| {
                let is_disabled = link.port_state == Some(link::DISABLED);
                link.carrier && (!link.running || is_disabled)
            };
            if !found.is_some_and(waits) || Instant::now() >= end {
                return Ok(());
            }
            match &events {
                // The port may have changed before the subscription, so look once more.
                None => events = Some(self.link_events(side)?.or_failed(cannot)?),
                Some(events) => {
                    LinkEvents::sleep(events, interrupt, Some(end)).or_failed(cannot)?;
                }
            }
        }
    }

    fn link_events(&self, side: Side) -> Result<std::io::Result<LinkEvents>> {
        match (side, &self.target) {
            (Side::Target, Some((netns, _))) => netns.run(LinkEvents::subscribe),
            _ => Ok(LinkEvents::subscribe()),
        }
    }

    pub(super) fn announce(
        &mut self,
        dev: &IfName,
        port: Option<&IfName>,
        mac: Mac,
        addresses: &[std::net::IpAddr],
    ) -> Result<bool> {
        let cannot = || format!("cannot announce the addresses of `{dev}`");
        match port {
            Some(port) => self.await_running(Side::Host, port)?,
            None => self.await_running(Side::Target, dev)?,
        }
        let index = self
            .index(Side::Target, dev)?
            .or_failed(cannot)
            .map_err(vanished)?;
        let netns = self.netns()?;
        let socket = netns
            .run(|| announce::send(index, mac, addresses))?
            .or_failed(cannot)?;
        self.spent.push(socket);
        Ok(true)
    }
}
