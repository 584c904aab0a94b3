//! The veth pairs between a router and the host.

use super::wanted::{Pair, Router};
use netpipe_base::{Error, Result};
use netpipe_context::links;
use netpipe_plan::router::names;
use netpipe_plan::{RouterStep, Side, Step, Within};
use netpipe_resolve::router::Contents;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// A pair's end on the host.
pub(crate) struct End {
    /// None if the pair is to be made.
    pub link: Option<Link>,
    /// The steps that make the pair and mark it, as far as that is needed. Its end on the host is down.
    pub steps: Vec<Step>,
}

pub(crate) fn plan(
    host: &mut NetlinkSocket,
    router: &Router,
    there: &Contents,
    pair: &Pair,
    mtu: u32,
) -> Result<End> {
    let name = &pair.outside;
    let found = links::find(host, name)?;
    let mut inside = there.links.values();
    let inside = inside.find(|link| link.name == pair.inside.as_str());
    let marked = Step::mark(Side::Host, name, router.mark.clone());
    let mut steps = Vec::new();
    if let Some(link) = found {
        if inside.is_some_and(|inside| inside.peer == Some(link.index)) && link.peer_elsewhere {
            steps.extend((link.alias.as_ref() != Some(&router.mark)).then_some(marked));
            return Ok(End {
                link: Some(link),
                steps,
            });
        }
        // It leads to a router that has lost its name, or to that of the last tenant with this number.
        let store = |alias: &str| names::of_mark(alias).map(|(store, _)| store);
        let is_own = match link.alias.as_deref() {
            Some(alias) => store(alias).is_some() && store(alias) == store(&router.mark),
            None => link.mac == Some(pair.outside_mac),
        };
        if !is_own {
            return Err(Error::conflict(format!(
                "the host has a link `{name}` that is not of this state directory"
            ))
            .hint(format!("if nothing needs it: ip link del {name}")));
        }
        steps.push(Step::DelLink {
            side: Side::Host,
            name: name.clone(),
            mac: link.mac,
            mark: link.alias,
        });
    }
    let made = RouterStep::AddPort {
        port: pair.inside.clone(),
        port_mac: pair.inside_mac,
        side: Side::Host,
        name: name.clone(),
        mac: pair.outside_mac,
        mtu,
    };
    steps.extend([Within::Router(router.netns.clone()).step(made), marked]);
    Ok(End { link: None, steps })
}
