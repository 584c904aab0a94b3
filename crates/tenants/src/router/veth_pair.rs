//! Plans a veth pair between the host and a router.
//!
//! A link may have the host end's name already. It is kept if it leads to this router, replaced if
//! it is netpipe's leftover, and otherwise not touched. A crash can leave a link without its owner
//! mark, and its MAC identifies it then.

use super::desired::{DesiredRouter, RouterToHostVethPair};
use netpipe_base::{Error, Result, command};
use netpipe_context::links;
use netpipe_lookup::router::RouterNetlinkDump;
use netpipe_plan::router::names;
use netpipe_plan::{NetnsSide, RouterStep, RouterStepNetns, Step};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

pub(crate) struct HostVethEndPlan {
    /// The existing link on the host. `None` if the pair has to be created.
    pub link: Option<Link>,
    /// The steps that create the pair and set its owner mark, as far as needed. They leave a new
    /// host end down.
    pub steps: Vec<Step>,
}

/// Plans a veth pair between the router and the host. Fails with a conflict if a foreign link has
/// the host end's name.
pub(crate) fn plan_veth_pair(
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    pair: &RouterToHostVethPair,
    mtu: u32,
) -> Result<HostVethEndPlan> {
    let name = &pair.outside;
    let existing = links::find(host, name)?;
    let router_end = router_state.links.values().find(|link| link.name == pair.inside.as_str());
    let set_mark = Step::build_owner_alias_step(NetnsSide::Host, name, router.mark.clone());

    let mut steps = Vec::new();
    if let Some(link) = existing {
        let is_connected_to_router = router_end
            .is_some_and(|router_end| router_end.peer == Some(link.index))
            && link.peer_in_other_netns;
        if is_connected_to_router {
            if link.alias.as_ref() != Some(&router.mark) {
                steps.push(set_mark);
            }
            return Ok(HostVethEndPlan { link: Some(link), steps });
        }

        // A host link has the wanted name but is not connected to this router. Delete it if it
        // belongs to this store, and fail otherwise. It may be left over from a router whose
        // namespace has lost its name, or from the previous tenant with this number.
        let store_of = |alias: &str| names::parse_router_owner_mark(alias).map(|(store, _)| store);
        let is_netpipe_link = match link.alias.as_deref() {
            Some(alias) => store_of(alias).is_some() && store_of(alias) == store_of(&router.mark),
            None => link.mac == Some(pair.outside_mac),
        };
        if !is_netpipe_link {
            return Err(Error::conflict(format!(
                "the host has a link `{name}` that does not belong to this state directory"
            ))
            .with_hint(format!("if nothing needs it: {}", command!("ip link del", name))));
        }
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: name.clone(),
            mac: link.mac,
            mark: link.alias,
        });
    }

    let create_pair = RouterStep::AddPort {
        port: pair.inside.clone(),
        port_mac: pair.inside_mac,
        side: NetnsSide::Host,
        name: name.clone(),
        mac: pair.outside_mac,
        mtu,
    };
    steps.extend([
        RouterStepNetns::Router(router.netns.clone()).wrap_as_step_in_netns(create_pair),
        set_mark,
    ]);
    Ok(HostVethEndPlan { link: None, steps })
}
