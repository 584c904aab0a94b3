//! The veth pairs between a router and the host.

use super::desired::{DesiredRouter, RouterToHostVethPair};
use netpipe_base::{Error, Result};
use netpipe_context::links;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names;
use netpipe_plan::{HostOrRouterNetns, NetnsSide, RouterStep, Step};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// A pair's end on the host.
pub(crate) struct HostVethEndPlan {
    /// None if the pair is to be made.
    pub link: Option<Link>,
    /// The steps that make the pair and mark it, as far as that is needed. Its end on the host is down.
    pub steps: Vec<Step>,
}

pub(crate) fn plan_veth_pair(
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    pair: &RouterToHostVethPair,
    mtu: u32,
) -> Result<HostVethEndPlan> {
    let name = &pair.outside;
    let found = links::find(host, name)?;
    let mut inside = router_state.links.values();
    let inside = inside.find(|link| link.name == pair.inside.as_str());
    let marked = Step::new_set_owner_mark(NetnsSide::Host, name, router.mark.clone());
    let mut steps = Vec::new();
    if let Some(link) = found {
        if inside.is_some_and(|inside| inside.peer == Some(link.index)) && link.peer_elsewhere {
            steps.extend((link.alias.as_ref() != Some(&router.mark)).then_some(marked));
            return Ok(HostVethEndPlan {
                link: Some(link),
                steps,
            });
        }
        // It leads to a router that has lost its name, or to that of the last tenant with this number.
        let store = |alias: &str| names::parse_router_owner_mark(alias).map(|(store, _)| store);
        let is_own = match link.alias.as_deref() {
            Some(alias) => store(alias).is_some() && store(alias) == store(&router.mark),
            None => link.mac == Some(pair.outside_mac),
        };
        if !is_own {
            return Err(Error::conflict(format!(
                "the host has a link `{name}` that is not of this state directory"
            ))
            .with_hint(format!("if nothing needs it: ip link del {name}")));
        }
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: name.clone(),
            mac: link.mac,
            mark: link.alias,
        });
    }
    let made = RouterStep::AddPort {
        port: pair.inside.clone(),
        port_mac: pair.inside_mac,
        side: NetnsSide::Host,
        name: name.clone(),
        mac: pair.outside_mac,
        mtu,
    };
    steps.extend([
        HostOrRouterNetns::Router(router.netns.clone()).wrap_step(made),
        marked,
    ]);
    Ok(HostVethEndPlan { link: None, steps })
}
