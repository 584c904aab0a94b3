//! Plans the qdiscs of `netpipe tenant set acme --rate 100mbit`.
//!
//! All of a tenant's traffic with the outside passes its uplink, and no other traffic does. A qdisc
//! limits only what a link sends, so the router's end limits what leaves, and the host's what arrives.

use super::desired::{DesiredRouter, RouterToHostVethPair};
use crate::change_plan::PlannedChange;
use netpipe_base::{Error, NsenterPrefix, Result, ResultExt as _};
use netpipe_lookup::router::{RouterNetlinkDump, RouterNetnsHandle};
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_spec::{BytesPerSecond, IfName};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::qdisc::{self, Qdisc, RootQdiscOwnership, SharedRateLimit};

/// Plans the limits of both ends of the uplink. `host_end` is `None` if the pair is about to be created.
pub(super) fn plan_rate_limit_changes(
    host: &mut NetlinkSocket,
    router: &DesiredRouter,
    router_state: &RouterNetlinkDump,
    pair: &RouterToHostVethPair,
    host_end: Option<&Link>,
) -> Result<Vec<PlannedChange>> {
    let mut outer = UplinkEnd::new(RouterStepNetns::Host, &pair.outside);
    let mut inner = UplinkEnd::new(RouterStepNetns::Router(router.netns.clone()), &pair.inside);
    if let Some(link) = host_end.filter(|link| link.has_qdisc) {
        outer.read_qdiscs(host, link)?;
    }
    if let Some(link) = router_state.link_by_name(&pair.inside)
        && link.has_qdisc
        && host_end.is_some()
        && let Some(mut handle) = RouterNetnsHandle::open(&router.netns)?
    {
        inner.read_qdiscs(&mut handle.netlink, link)?;
    }

    let changes = [outer, inner].into_iter().filter_map(|end| end.plan(router.rate_limit));
    Ok(match host_end {
        Some(_) => changes.collect(),
        None => changes.map(PlannedChange::without_description).collect(),
    })
}

struct UplinkEnd<'a> {
    netns: RouterStepNetns,
    name: &'a IfName,
    index: u32,
    /// The qdiscs of the namespace, or none if this link has none.
    qdiscs: Vec<Qdisc>,
}

impl<'a> UplinkEnd<'a> {
    fn new(netns: RouterStepNetns, name: &'a IfName) -> Self {
        Self { netns, name, index: 0, qdiscs: Vec::new() }
    }

    fn read_qdiscs(&mut self, netlink: &mut NetlinkSocket, link: &Link) -> Result<()> {
        self.index = link.index;
        self.qdiscs = qdisc::list(netlink)
            .or_fail_with(|| format!("cannot read the qdiscs of `{}`", self.name))?;
        Ok(())
    }

    fn plan(self, desired: Option<SharedRateLimit>) -> Option<PlannedChange> {
        let name = self.name;
        let root = qdisc::classify_root_qdisc_ownership(&self.qdiscs, self.index);
        let description = match desired {
            Some(limit) if limit.is_rate_limit_installed_on_link(&self.qdiscs, self.index) => {
                return None;
            }
            Some(limit) => {
                format!("`{name}` lacks the rate limit of {}", BytesPerSecond(limit.tbf.rate))
            }
            None if root.netpipe_shaping().is_empty() => return None,
            None => format!("no record requires the rate limit of `{name}`"),
        };

        let step = RouterStep::LimitRate(name.clone(), desired);
        let mut change = PlannedChange::from_step(description, &self.netns, step);
        if let RootQdiscOwnership::Foreign(..) = root {
            let removal = RouterStep::LimitRate(name.clone(), None);
            let removal = removal.to_shell_command(&self.netns, NsenterPrefix::NONE);
            let message = format!("`{name}` has a qdisc that netpipe does not manage: `{root}`");
            change.steps =
                Err(Error::conflict(message).with_hint(format!("if nothing needs it: {removal}")));
        }
        Some(change)
    }
}
