//! Running steps, and taking them back.

use std::os::fd::OwnedFd;
use std::time::Instant;

use crate::dhcp::Unanswered;
use crate::{fault, pretend, vlan_tracking};
use netpipe_base::{Context, Error, Result};
use netpipe_plan::nic_step::NicStep;
use netpipe_plan::port_security::SecuredPort;
use netpipe_plan::{LanStep, Side, Step, teardown};
use netpipe_resolve::router::OpenRouter;
use netpipe_spec::{IfName, Sysctl};
use netpipe_sys::dhcp::Given;
use netpipe_sys::firewall::{PortTable, Rule};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::ovsdb::Client;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{firewall, link, netns_file, process, qdisc, sysctl};

/// The steps that could not be done or undone, each with the reason.
pub type Leftover = Vec<(Step, Error)>;

#[derive(Debug)]
pub struct Executor<'a> {
    pub(super) host: &'a mut NetlinkSocket,
    pub(super) target: Option<(&'a Netns, &'a mut NetlinkSocket)>,
    pub(super) far: Option<(&'a Netns, &'a mut NetlinkSocket)>,
    pub(super) interrupt: &'a Interrupt,
    undo: Vec<Step>,
    pub(super) spent: Vec<OwnedFd>,
    pub(super) indices: Vec<(Side, IfName, u32)>,
    pub(super) switch: Option<Client>,
    /// The router of the last step that was in one, with its name.
    pub(super) router: Option<(String, OpenRouter)>,
    pub(super) given: Vec<Given>,
    pub(super) unanswered: Vec<Unanswered>,
    /// Until when servers may take to answer, once one was asked.
    pub(super) patient_until: Option<Instant>,
}

impl<'a> Executor<'a> {
    pub fn new(
        host: &'a mut NetlinkSocket,
        target: Option<(&'a Netns, &'a mut NetlinkSocket)>,
        interrupt: &'a Interrupt,
    ) -> Self {
        Self {
            host,
            target,
            far: None,
            interrupt,
            undo: Vec::new(),
            spent: Vec::new(),
            indices: Vec::new(),
            switch: None,
            router: None,
            given: Vec::new(),
            unanswered: Vec::new(),
            patient_until: None,
        }
    }

    #[must_use]
    pub fn with_far(mut self, far: Option<(&'a Netns, &'a mut NetlinkSocket)>) -> Self {
        self.far = far;
        self
    }

    /// Runs the steps in order; each is remembered for [`Executor::roll_back`].
    ///
    /// # Errors
    /// The first step's failure, or the signal that arrived. Nothing is undone yet.
    pub fn run(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            self.interrupt.check()?;
            tracing::debug!(command = step.command("@target"), "step");
            let undo = undo_of(step)?;
            if self.apply(step)? {
                self.undo.extend(undo);
            }
            fault::point("a step")?;
        }
        vlan_tracking::follow_steps(self.host, steps);
        self.interrupt.check()
    }

    /// Runs every step whatever the others do, for teardown. Gives what failed.
    pub fn run_all(&mut self, steps: &[Step]) -> Leftover {
        let mut failed = Leftover::new();
        for step in steps {
            if let Err(error) = self.apply(step).and_then(|_| fault::point("a step")) {
                failed.push((step.clone(), error));
            }
        }
        vlan_tracking::follow_steps(self.host, steps);
        failed
    }

    /// Runs a step that deletes something if that is what it is taken for; whether it did.
    pub fn run_one(&mut self, step: &Step) -> Result<bool> {
        let done = self.apply(step)?;
        vlan_tracking::follow_steps(self.host, std::slice::from_ref(step));
        fault::point("a step").map(|()| done)
    }

    pub fn roll_back(&mut self) -> Leftover {
        let mut failed = Leftover::new();
        let steps = std::mem::take(&mut self.undo);
        for step in steps.iter().rev() {
            tracing::debug!(command = step.command("@target"), "undo");
            if let Err(error) = self.apply(step) {
                failed.push((step.clone(), error));
            }
        }
        vlan_tracking::follow_steps(self.host, &steps);
        failed
    }

    pub fn commit(&mut self) {
        self.undo.clear();
    }

    /// The target's namespace, for as long as the executor's own borrow of it.
    pub(super) fn netns(&self) -> Result<&'a Netns> {
        match &self.target {
            Some((netns, _)) => Ok(*netns),
            None => Err(Error::failed("the target's namespace no longer exists")),
        }
    }

    pub(super) fn target(&mut self) -> Result<(&Netns, &mut NetlinkSocket)> {
        match &mut self.target {
            Some((netns, netlink)) => Ok((netns, netlink)),
            None => Err(Error::failed("the target's namespace no longer exists")),
        }
    }

    fn set(&mut self, side: Side, setting: &Sysctl) -> Result<()> {
        let set = || sysctl::set(&setting.key, &setting.value);
        let done = match side {
            Side::Host => set(),
            Side::Target => self.netns()?.run(set)?,
        };
        done.or_failed(|| format!("cannot set `{setting}`"))
    }

    fn secure(&mut self, port: &SecuredPort) -> Result<()> {
        // Frames that tc sends through an ifb skip the table (`skb_skip_tc_classify`). CNI's `bandwidth` would do
        // that, but fails if this qdisc exists. A link that is up drops frames while its qdiscs change
        // (`dev_deactivate` in `qdisc_graft`, net/sched/sch_api.c), so only a new port gets one, and keeps it.
        let name = &port.name;
        if port.is_chained
            && !matches!(link::find(self.host, name.as_str()), Ok(Some(link)) if link.up)
        {
            // An error means that it exists already, or that the kernel has none.
            let _ = self.with_link(Side::Host, name, qdisc::set_ingress)?;
        }

        let written = PortTable(name).write(&port.chains());
        let written = written.or_failed(|| format!("cannot enforce port security on `{name}`"));
        written.map_err(|error| error.hint("it needs a kernel with CONFIG_NF_TABLES_NETDEV"))
    }

    /// Does one step; whether it changed anything, so that undo takes back no more than
    /// was done.
    pub(super) fn apply(&mut self, step: &Step) -> Result<bool> {
        if pretend::is_on() && !judges(step) {
            return Ok(true);
        }
        match step {
            Step::AddVeth(pair) => self.add_veth(pair),
            Step::DelUnusedBridge { name, mac, mark } => {
                self.del_unused("bridge", name, |bridge, links, addresses| {
                    teardown::is_unused(bridge, *mac, mark, links, addresses)
                })
            }
            Step::AddLink(link) => self.add_link(link),
            Step::DelLink {
                side,
                name,
                mac,
                mark,
            } => self.del_link(*side, name, *mac, mark.as_deref()),
            Step::DelLinks { names } => self.del_links(names),
            Step::SetMaster { name, master, .. } => self.set_master(name, master.as_ref()),
            Step::AddStandIn { dev, ip } => self.add_stand_in(dev, *ip),
            Step::DelStandIn { dev, ip } => self.delete_stand_in(dev, *ip),
            Step::AddRoute(wanted) => self.route(wanted, true),
            Step::DelRoute(wanted) => self.route(wanted, false),
            Step::SetSysctl { side, setting, .. } => self.set(*side, setting).map(|()| true),
            Step::AddRules(rules) => add_rules(rules).map(|()| true),
            Step::DelRules(rules) => firewall::remove_all(rules).map(|()| true),
            Step::SecurePort { port, .. } => self.secure(port).map(|()| true),
            Step::UnsecurePort(port) => PortTable(&port.name)
                .delete()
                .map(|()| true)
                .or_failed(|| format!("cannot remove the port security of `{}`", port.name)),
            // Its undo is needed even if there was no table yet.
            Step::DelUnusedPortTable(port) => PortTable(port)
                .delete_unused(self.host)
                .map(|()| true)
                .or_failed(|| format!("cannot remove the port security of `{port}`")),
            Step::AwaitForwarding { port } => self.await_forwarding(port),
            Step::AddNetns { name } => netns_file::add(name).map(|()| true),
            Step::DelNetns { name } => netns_file::delete(name),
            Step::Announce {
                dev,
                port,
                mac,
                addresses,
            } => self.announce(dev, port.as_ref(), *mac, addresses),
            Step::Router(within, step) => self.router(within, step),
            Step::Lan(step) => self.lan(step),
            Step::Ovs(step) => self.ovs(step),
            Step::Tunnel(step) => self.tunnel(step),
            Step::Vlan(step) => self.vlan(step),
            Step::Nic(step) => self.nic(step),
            Step::Veth(step) => self.veth(step),
            Step::Phys(step) => self.phys(step),
            Step::Ipoib(step) => self.ipoib(step),
            Step::Shape(step) => self.shape(step),
            Step::Dhcp(step) => self.dhcp(step),
            Step::Policy(step) => self.policy(step),
            Step::AddBridge { .. }
            | Step::SetAlias { .. }
            | Step::SetUp { .. }
            | Step::SetMtu { .. }
            | Step::SetStp { .. }
            | Step::SetSnooping { .. }
            | Step::Rename { .. }
            | Step::SetFlag { .. }
            | Step::SetMac { .. }
            | Step::AddAddress { .. }
            | Step::DelAddress { .. } => self.link(step),
        }
    }

    /// The index of a link, looked up once: a name means the same link until one is deleted.
    pub(super) fn index(&mut self, side: Side, name: &IfName) -> Result<KernelResult<u32>> {
        let mut known = self.indices.iter();
        if let Some((_, _, index)) = known.find(|(of, held, _)| *of == side && held == name) {
            return Ok(Ok(*index));
        }
        let index = link::index(self.netlink(side)?, name.as_str());
        if let Ok(index) = index {
            self.indices.push((side, name.clone(), index));
        }
        Ok(index)
    }

    /// Runs `work` with a socket in the link's namespace and the link's index.
    pub(super) fn with_link<T>(
        &mut self,
        side: Side,
        name: &IfName,
        work: impl FnOnce(&mut NetlinkSocket, u32) -> KernelResult<T>,
    ) -> Result<KernelResult<T>> {
        let index = self.index(side, name)?;
        let netlink = self.netlink(side)?;
        Ok(index.and_then(|index| work(netlink, index)))
    }

    pub(super) fn netlink(&mut self, side: Side) -> Result<&mut NetlinkSocket> {
        match side {
            Side::Host => Ok(self.host),
            Side::Target => self.target().map(|(_, netlink)| netlink),
        }
    }
}

/// The inverse of a step that is about to run. A rule that is only moved has none, because others
/// rely on it.
fn undo_of(step: &Step) -> Result<Option<Step>> {
    Ok(match step {
        Step::AddRules(rules) => Some(Step::DelRules(firewall::new_among(rules)?)),
        Step::Lan(LanStep::AddRules(rules)) => {
            let new = firewall::new_among(rules)?;
            Some(Step::Lan(LanStep::DelRules(new)))
        }
        _ => step.inverse(),
    })
}

/// Adds firewall rules, all or none: those of one backend may be there when another refuses.
pub(super) fn add_rules<R: Clone>(rules: &[R]) -> Result<()>
where
    for<'r> Rule: From<&'r R>,
{
    let new = firewall::new_among(rules)?;
    firewall::add_all(rules).inspect_err(|_| {
        // Rules that cannot be removed again carry netpipe's mark, by which `gc` finds them.
        let _ = firewall::remove_all(&new);
    })
}

impl Drop for Executor<'_> {
    fn drop(&mut self) {
        process::close_in_background(std::mem::take(&mut self.spent));
    }
}

/// Whether a step knows itself whether there is anything to delete.
fn judges(step: &Step) -> bool {
    matches!(
        step,
        Step::DelUnusedBridge { .. }
            | Step::DelLink { .. }
            | Step::Nic(NicStep::DelUnusedVlan { .. })
    )
}
