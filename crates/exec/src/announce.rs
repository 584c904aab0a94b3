//! Announces a link's addresses to its neighbours, after waiting until the link can send.

use std::time::{Duration, Instant};

use crate::Executor;
use crate::kernel_error::add_link_vanished_hint;
use netpipe_base::{Result, ResultExt};
use netpipe_plan::NetnsSide;
use netpipe_spec::{IfName, Mac};
use netpipe_sys::link::Link;
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::{announce, link};

/// How long to wait for a bridge port to forward: twice the maximum forward delay
/// (`BR_MAX_FORWARD_DELAY` in net/bridge/br_private_stp.h), plus a margin.
pub(super) const STP_FORWARDING_TIMEOUT: Duration = Duration::from_secs(65);

/// How long to wait for a link to run: the longest time that the kernel's linkwatch defers a
/// carrier change, plus a margin.
const LINK_RUNNING_TIMEOUT: Duration = Duration::from_secs(3);

impl Executor<'_> {
    /// Waits until the bridge port is forwarding. A timeout is not an error: the announcement may
    /// be lost, but the attachment still works. Always returns `false`, because this step changes
    /// nothing.
    pub(super) fn wait_for_port_forwarding(&mut self, port: &IfName) -> Result<bool> {
        self.wait_for_forwarding_until(port, Instant::now() + STP_FORWARDING_TIMEOUT)?;
        Ok(false)
    }

    /// Waits for link events until a bridge port is forwarding, and returns whether that happened
    /// before `deadline`. Returns true at once for a link that is missing or not a bridge port.
    pub(super) fn wait_for_forwarding_until(
        &mut self,
        port: &IfName,
        deadline: Instant,
    ) -> Result<bool> {
        let error_message = || format!("cannot wait for `{port}` to forward");
        let events = LinkMonitor::subscribe().or_fail_with(error_message)?;

        loop {
            self.interrupt.fail_if_interrupted()?;
            let current_link = link::find(self.host, port.as_str()).or_fail_with(error_message)?;
            let must_wait = current_link.is_some_and(|link| {
                link.port_state
                    .is_some_and(|state| state != link::BR_STATE_FORWARDING)
            });
            if !must_wait || Instant::now() >= deadline {
                return Ok(!must_wait);
            }

            events
                .wait_for_change(self.interrupt, Some(deadline))
                .or_fail_with(error_message)?;
        }
    }

    /// Waits for link events until a link that has a carrier is ready to send, and its bridge, if
    /// any, accepts its frames. A timeout is not an error.
    ///
    /// The kernel builds the link's netlink message under the lock that linkwatch holds while it
    /// processes all changed links. So once one end of a veth pair is ready, the other end is too.
    pub fn wait_for_link_running(&mut self, side: NetnsSide, name: &IfName) -> Result<()> {
        let error_message = || format!("cannot wait for `{name}`");
        let deadline = Instant::now() + LINK_RUNNING_TIMEOUT;
        let interrupt = self.interrupt;
        let mut events = None;

        loop {
            interrupt.fail_if_interrupted()?;
            let current_link = link::find(self.netlink_for_side(side)?, name.as_str())
                .or_fail_with(error_message)?;
            let must_wait = |link: Link| {
                let is_disabled = link.port_state == Some(link::BR_STATE_DISABLED);
                link.carrier && (!link.running || is_disabled)
            };
            if !current_link.is_some_and(must_wait) || Instant::now() >= deadline {
                return Ok(());
            }

            if let Some(events) = &events {
                LinkMonitor::wait_for_change(events, interrupt, Some(deadline))
                    .or_fail_with(error_message)?;
                continue;
            }

            // The link may change before the subscription begins, so subscribe and then check the
            // link once more before waiting.
            let monitor = match (side, &self.target) {
                (NetnsSide::Target, Some((netns, _))) => {
                    netns.run_inside(LinkMonitor::subscribe)?
                }
                _ => LinkMonitor::subscribe(),
            };
            events = Some(monitor.or_fail_with(error_message)?);
        }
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
