//! Waits inside a container until an interface is usable. Needs no privilege, engine or store.

use std::fmt;
use std::time::{Duration, Instant};

use netpipe_base::{Context, Error, Result};
use netpipe_spec::IfName;
use netpipe_sys::link::{self, Link};
use netpipe_sys::monitor::LinkEvents;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;

/// The reason why an interface is not usable yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lacks {
    Link,
    Up,
    Carrier,
}

impl fmt::Display for Lacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Link => "there is no such interface",
            Self::Up => "it is down",
            Self::Carrier => "it has no carrier",
        })
    }
}

/// Waits until one of the interfaces is up and has carrier in this namespace, and returns it.
pub fn wait<'n>(
    names: &'n [IfName],
    timeout: Option<Duration>,
    interrupt: &Interrupt,
) -> Result<&'n IfName> {
    let named: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
    let named = named.join(" or ");
    let cannot = || format!("cannot wait for {named}");
    let end = timeout.map(|timeout| Instant::now() + timeout);
    // Subscribe before looking, so that no change in between is missed.
    let events = LinkEvents::subscribe().or_failed(cannot)?;
    let mut netlink = NetlinkSocket::open().or_failed(cannot)?;
    loop {
        interrupt.check()?;
        let mut nearest = None;
        for name in names {
            let found = link::find(&mut netlink, name.as_str()).or_failed(cannot)?;
            match lacks(found.as_ref()) {
                None => return Ok(name),
                Some(lacks) => nearest = nearest.max(Some((lacks, name))),
            }
        }
        if end.is_some_and(|end| Instant::now() >= end) {
            return Err(late(&named, timeout.unwrap_or_default(), nearest));
        }
        tracing::debug!(%named, ?nearest, "waiting");
        events.sleep(interrupt, end).or_failed(cannot)?;
    }
}

fn lacks(link: Option<&Link>) -> Option<Lacks> {
    match link {
        None => Some(Lacks::Link),
        Some(link) if !link.up => Some(Lacks::Up),
        // A new link counts as running until the kernel has checked its carrier.
        Some(link) if !(link.running && link.carrier) => Some(Lacks::Carrier),
        Some(_) => None,
    }
}

fn late(named: &str, timeout: Duration, nearest: Option<(Lacks, &IfName)>) -> Error {
    let Some((lacks, ifname)) = nearest else {
        return Error::usage("no interface is named");
    };
    let error = Error::failed(match timeout.as_secs() {
        0 => format!("{named} is not ready: {lacks}"),
        seconds => format!("{named} was not ready within {seconds} s: {lacks}"),
    });
    match lacks {
        Lacks::Link => error.hint(format!(
            "on the host: netpipe attach CONTAINER LINK --ifname {ifname}"
        )),
        Lacks::Up => error.hint(format!("set it up: ip link set {ifname} up")),
        Lacks::Carrier => error.hint("its other end, or the host's link, is down"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Lacks, lacks};
    use netpipe_sys::link::Link;

    fn link(up: bool, running: bool, carrier: bool) -> Link {
        Link {
            up,
            running,
            carrier,
            ..Link::default()
        }
    }

    #[test]
    fn only_a_link_with_carrier_is_ready() {
        assert_eq!(lacks(None), Some(Lacks::Link));
        assert_eq!(lacks(Some(&link(false, false, false))), Some(Lacks::Up));
        assert_eq!(
            lacks(Some(&link(true, true, false))),
            Some(Lacks::Carrier),
            "fresh links run without carrier"
        );
        assert_eq!(
            lacks(Some(&link(true, false, true))),
            Some(Lacks::Carrier),
            "dormant links have carrier but do not run"
        );
        assert_eq!(lacks(Some(&link(true, true, true))), None);
    }
}
