//! Waits inside a container until an interface exists, is up and has carrier. This listens to the
//! kernel's link events, and needs no privilege, container engine or store.

use std::fmt;
use std::time::{Duration, Instant};

use netpipe_base::{Error, Result, ResultExt, command};
use netpipe_spec::IfName;
use netpipe_sys::link::{self, Link};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::signal::Interrupt;

/// The reason why an interface is not usable yet, ordered from the least to the most progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NotReadyReason {
    Missing,
    Down,
    NoCarrier,
}

impl fmt::Display for NotReadyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "no such interface",
            Self::Down => "it is down",
            Self::NoCarrier => "it has no carrier",
        })
    }
}

/// Waits until one of the interfaces is up and has carrier in this namespace, and returns it.
pub fn wait_until_any_ready<'n>(
    names: &'n [IfName],
    timeout: Option<Duration>,
    interrupt: &Interrupt,
) -> Result<&'n IfName> {
    let names_text = names.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(" or ");
    let error_message = || format!("cannot wait for {names_text}");
    let deadline = timeout.map(|timeout| Instant::now() + timeout);

    // Subscribe before the first check, so that no change in between is missed.
    let events = LinkMonitor::subscribe().or_fail_with(error_message)?;
    let mut netlink = NetlinkSocket::open().or_fail_with(error_message)?;

    loop {
        interrupt.fail_if_interrupted()?;
        let most_advanced =
            match find_first_ready_interface(&mut netlink, names).or_fail_with(error_message)? {
                Readiness::Ready(name) => return Ok(name),
                Readiness::Waiting { most_advanced } => most_advanced,
            };

        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(not_ready_error(&names_text, timeout.unwrap_or_default(), most_advanced));
        }
        tracing::debug!(named = %names_text, nearest = ?most_advanced, "waiting");
        events.wait_for_change(interrupt, deadline).or_fail_with(error_message)?;
    }
}

enum Readiness<'n> {
    /// The first interface that is usable.
    Ready(&'n IfName),
    Waiting {
        /// The interface that is closest to being ready, which a timeout error names. It is `None`
        /// only if no interface is awaited.
        most_advanced: Option<(NotReadyReason, &'n IfName)>,
    },
}

fn find_first_ready_interface<'n>(
    netlink: &mut NetlinkSocket,
    names: &'n [IfName],
) -> KernelResult<Readiness<'n>> {
    let mut not_ready = Vec::new();
    for name in names {
        let link = link::find(netlink, name.as_str())?;
        match find_not_ready_reason(link.as_ref()) {
            None => return Ok(Readiness::Ready(name)),
            Some(reason) => not_ready.push((reason, name)),
        }
    }

    let most_advanced = not_ready.into_iter().max();
    Ok(Readiness::Waiting { most_advanced })
}

fn find_not_ready_reason(link: Option<&Link>) -> Option<NotReadyReason> {
    match link {
        None => Some(NotReadyReason::Missing),
        Some(link) if !link.up => Some(NotReadyReason::Down),
        // Require both flags, because a new link is reported as running until the kernel has
        // checked its carrier.
        Some(link) if !(link.running && link.carrier) => Some(NotReadyReason::NoCarrier),
        Some(_) => None,
    }
}

fn not_ready_error(
    names_text: &str,
    timeout: Duration,
    most_advanced: Option<(NotReadyReason, &IfName)>,
) -> Error {
    let Some((reason, ifname)) = most_advanced else {
        return Error::usage("no interface is specified");
    };

    let error = Error::failed(match timeout.as_secs() {
        0 => format!("{names_text} is not ready: {reason}"),
        seconds => format!("{names_text} was not ready within {seconds} s: {reason}"),
    });
    match reason {
        NotReadyReason::Missing => error.with_hint(format!(
            "on the host: {}",
            command!("netpipe attach CONTAINER LINK --ifname", ifname)
        )),
        NotReadyReason::Down => {
            error.with_hint(format!("bring it up: {}", command!("ip link set", ifname, "up")))
        }
        NotReadyReason::NoCarrier => error.with_hint("its other end, or the host's link, is down"),
    }
}

#[cfg(test)]
mod tests {
    use super::{NotReadyReason, find_not_ready_reason};
    use netpipe_sys::link::Link;

    fn up_link_with_carrier() -> Link {
        Link { up: true, running: true, carrier: true, ..Link::default() }
    }

    #[test]
    fn only_a_link_with_carrier_is_ready() {
        let ready = up_link_with_carrier();
        let down = Link { up: false, running: false, carrier: false, ..Link::default() };
        let fresh = Link { carrier: false, ..up_link_with_carrier() };
        let dormant = Link { running: false, ..up_link_with_carrier() };

        assert_eq!(find_not_ready_reason(None), Some(NotReadyReason::Missing));
        assert_eq!(find_not_ready_reason(Some(&down)), Some(NotReadyReason::Down));
        assert_eq!(
            find_not_ready_reason(Some(&fresh)),
            Some(NotReadyReason::NoCarrier),
            "fresh links run without carrier"
        );
        assert_eq!(
            find_not_ready_reason(Some(&dormant)),
            Some(NotReadyReason::NoCarrier),
            "dormant links have carrier but do not run"
        );
        assert_eq!(find_not_ready_reason(Some(&ready)), None);
    }
}
