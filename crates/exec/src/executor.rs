//! Runs the steps of a plan, and can undo them.
//!
//! `run_steps` pushes each step's inverse onto an undo stack, and the caller ends with `commit` or
//! `roll_back`. A step that reports no change gets no inverse, so a rollback does not delete what
//! was there before. The table that exempts VLAN ports from connection tracking has no steps of its
//! own, so every public method that runs or undoes steps updates it afterwards.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::time::Instant;

use crate::dhcp::UnansweredDhcpOutcome;
use crate::{dry_run, fault_injection, link_local, vlan_notrack};
use netpipe_base::{Error, NsenterPrefix, Result, ResultExt};
use netpipe_lookup::router::RouterNetnsHandle;
use netpipe_plan::port_security::SecuredPort;
use netpipe_plan::step::nic_subinterface_step::NicSubinterfaceStep;
use netpipe_plan::{HostIpConfigStep, NetnsSide, Step, TunnelStep, VlanStep, teardown};
use netpipe_spec::{IfName, PortVlans, Sysctl};
use netpipe_sys::dhcp::DynamicAddressResponse;
use netpipe_sys::firewall::{ForwardAcceptRule, PortIngressTable};
use netpipe_sys::netlink::{KernelResult, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::netns::named_netns;
use netpipe_sys::ovsdb::OvsdbClient;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{firewall, link, process, qdisc, sysctl};

/// The steps that failed to run or to be undone, each with its error.
pub type FailedSteps = Vec<(Step, Error)>;

#[derive(Debug)]
pub struct Executor<'a> {
    pub(super) host: &'a mut NetlinkSocket,
    pub(super) target: Option<(&'a Netns, &'a mut NetlinkSocket)>,
    /// The namespace of a veth pair's peer target, with a netlink socket in it.
    pub(super) peer: Option<(&'a Netns, &'a mut NetlinkSocket)>,
    pub(super) interrupt: &'a Interrupt,
    undo: Vec<Step>,
    /// Used sockets, which are closed in the background when the executor is dropped.
    pub(super) used_sockets: Vec<OwnedFd>,
    pub(super) ifindex_cache: Vec<(NetnsSide, IfName, u32)>,
    /// By index, the VLANs of the ports that the current run of `SetPortVlans` steps has not reached.
    pub(super) unchanged_port_vlans: HashMap<u32, PortVlans>,
    pub(super) ovsdb_client: Option<OvsdbClient>,
    /// The router namespace that the last router step used, with its name.
    pub(super) router: Option<(String, RouterNetnsHandle)>,
    /// The leases and SLAAC addresses acquired so far.
    pub(super) acquired_leases: Vec<DynamicAddressResponse>,
    /// The results of the DHCP requests that got no reply but were allowed to continue.
    pub(super) unanswered: Vec<UnansweredDhcpOutcome>,
    /// The deadline for replies to the most recent DHCP request. A retry after a declined lease
    /// keeps this deadline.
    pub(super) dhcp_deadline: Option<Instant>,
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
            peer: None,
            interrupt,
            undo: Vec::new(),
            used_sockets: Vec::new(),
            ifindex_cache: Vec::new(),
            unchanged_port_vlans: HashMap::new(),
            ovsdb_client: None,
            router: None,
            acquired_leases: Vec::new(),
            unanswered: Vec::new(),
            dhcp_deadline: None,
        }
    }

    #[must_use]
    pub fn with_peer_netns(mut self, peer: Option<(&'a Netns, &'a mut NetlinkSocket)>) -> Self {
        self.peer = peer;
        self
    }

    /// Runs the steps in order, and records how to undo each for [`Executor::roll_back`].
    ///
    /// # Errors
    /// Fails with the error of the first step that fails, or if a signal arrives. Nothing is rolled
    /// back yet.
    pub fn run_steps(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            self.interrupt.fail_if_interrupted()?;
            tracing::debug!(
                command = step.to_shell_command(&NsenterPrefix::for_path("@target")),
                "step"
            );
            let undo = build_undo_step(step)?;
            let has_changed = self.apply_step(step)?;
            if has_changed && let Some(undo) = undo {
                self.undo.push(undo);
            }
            link_local::sync_link_local_address_after_step(self.host, step)?;
            fault_injection::inject_if_due("a step")?;
        }

        self.clear_vlan_cache_and_sync_notrack(steps);
        self.interrupt.fail_if_interrupted()
    }

    /// Runs every step even if earlier steps fail, as needed for a teardown. Records no undo steps,
    /// and does not stop for a signal between steps. Returns the failed steps.
    pub fn run_steps_best_effort(&mut self, steps: &[Step]) -> FailedSteps {
        let mut failed = FailedSteps::new();
        for step in steps {
            if let Err(error) = self
                .apply_step_and_sync_link_local(step)
                .and_then(|_| fault_injection::inject_if_due("a step"))
            {
                failed.push((step.clone(), error));
            }
        }
        self.clear_vlan_cache_and_sync_notrack(steps);
        failed
    }

    /// Runs one step that cannot be undone, such as a conditional deletion. Returns whether it
    /// changed anything.
    pub fn run_step_without_undo(&mut self, step: &Step) -> Result<bool> {
        let changed = self.apply_step_and_sync_link_local(step)?;
        self.clear_vlan_cache_and_sync_notrack(std::slice::from_ref(step));
        fault_injection::inject_if_due("a step").map(|()| changed)
    }

    /// Undoes the steps run since the last commit, newest first. Returns the undo steps that
    /// failed.
    pub fn roll_back(&mut self) -> FailedSteps {
        let mut failed = FailedSteps::new();
        let steps = std::mem::take(&mut self.undo);
        for step in steps.iter().rev() {
            tracing::debug!(
                command = step.to_shell_command(&NsenterPrefix::for_path("@target")),
                "undo"
            );
            if let Err(error) = self.apply_step_and_sync_link_local(step) {
                failed.push((step.clone(), error));
            }
        }
        self.clear_vlan_cache_and_sync_notrack(&steps);
        failed
    }

    fn clear_vlan_cache_and_sync_notrack(&mut self, steps: &[Step]) {
        self.unchanged_port_vlans.clear();
        vlan_notrack::sync_nft_table_after_vlan_steps(self.host, steps);
    }

    /// Returns whether a rollback would delete the host's link.
    pub(super) fn would_rollback_delete_host_link(&self, link: &IfName) -> bool {
        self.undo.iter().any(|step| match step {
            Step::DelLink { side: NetnsSide::Host, name, .. }
            | Step::Tunnel(TunnelStep::Del { name, group: 1.., .. }) => name == link,
            _ => false,
        })
    }

    fn apply_step_and_sync_link_local(&mut self, step: &Step) -> Result<bool> {
        let changed = self.apply_step(step)?;
        link_local::sync_link_local_address_after_step(self.host, step)?;
        Ok(changed)
    }

    pub fn commit(&mut self) {
        self.undo.clear();
    }

    /// Returns the target's namespace, with the executor's lifetime `'a` instead of that of
    /// `&self`.
    pub(super) fn target_netns(&self) -> Result<&'a Netns> {
        match &self.target {
            Some((netns, _)) => Ok(*netns),
            None => Err(Error::failed("the target's namespace no longer exists")),
        }
    }

    pub(super) fn target_netns_and_netlink(&mut self) -> Result<(&Netns, &mut NetlinkSocket)> {
        match &mut self.target {
            Some((netns, netlink)) => Ok((netns, netlink)),
            None => Err(Error::failed("the target's namespace no longer exists")),
        }
    }

    fn set_sysctl(&mut self, side: NetnsSide, setting: &Sysctl) -> Result<()> {
        let set = || sysctl::set(&setting.key, &setting.value);
        let result = match side {
            NetnsSide::Host => set(),
            NetnsSide::Target => self.target_netns()?.run_inside(set)?,
        };
        result.or_fail_with(|| format!("cannot set `{setting}`"))
    }

    fn install_anti_spoofing_nft_table(&mut self, port: &SecuredPort) -> Result<()> {
        let name = &port.name;
        let may_have_later_cni_plugins = port.is_chained;
        if may_have_later_cni_plugins {
            self.add_qdisc_to_block_cni_bandwidth(name)?;
        }

        PortIngressTable(name)
            .create_or_replace(&port.build_nft_chains())
            .or_fail_with(|| format!("cannot enforce port security on `{name}`"))
            .map_err(|error| error.with_hint("it needs a kernel with CONFIG_NF_TABLES_NETDEV"))
    }

    /// Adds an ingress qdisc, to make CNI's `bandwidth` plugin fail on this port.
    ///
    /// The plugin would redirect frames through an ifb device, where they bypass the port security
    /// table (`skb_skip_tc_classify`).
    fn add_qdisc_to_block_cni_bandwidth(&mut self, port: &IfName) -> Result<()> {
        // A link that is up drops frames while its qdiscs change (`dev_deactivate` in
        // `qdisc_graft`, net/sched/sch_api.c), so the qdisc is added only to a port that is still
        // down, and is never removed.
        if let Ok(Some(link)) = link::find(self.host, port.as_str())
            && link.up
        {
            return Ok(());
        }

        // Ignore the kernel's error: the qdisc already exists, or the kernel has no ingress qdisc.
        let _ =
            self.with_netlink_and_ifindex(NetnsSide::Host, port, qdisc::ensure_ingress_qdisc)?;
        Ok(())
    }

    /// Runs one step. Returns `false` if it is known to have changed nothing, so that a rollback
    /// does not undo it. In a dry run, most steps are skipped and return `true`.
    pub(super) fn apply_step(&mut self, step: &Step) -> Result<bool> {
        if dry_run::is_enabled() && !step_checks_dry_run_itself(step) {
            return Ok(true);
        }
        netpipe_sys::snapshot::end();
        if !matches!(step, Step::Vlan(VlanStep::SetPortVlans { .. })) {
            self.unchanged_port_vlans.clear();
        }
        link_local::unblock_host_input_before_adding_ip(self.host, step)?;

        match step {
            Step::AddVeth(pair) => self.create_host_veth_pair(pair),
            Step::DelUnusedBridge { name, mac, mark } => {
                self.delete_link_if_unused("bridge", name, |bridge, links, addresses| {
                    teardown::is_unused_auto_bridge(bridge, *mac, mark, links, addresses)
                })
            }
            Step::AddLink(link) => self.create_link_in_target(link),
            Step::DelLink { side, name, mac, mark } => {
                self.delete_link_if_owned(*side, name, *mac, mark.as_deref())
            }
            Step::DelLinks { names } => self.delete_host_links_in_one_batch(names),
            Step::SetMaster { name, master, .. } => self.set_master(name, master.as_ref()),
            Step::AddStandIn { dev, ip } => self.add_placeholder_address(dev, *ip),
            Step::DelStandIn { dev, ip } => self.delete_placeholder_address(dev, *ip),
            Step::AddRoute(route) => self.add_route(route),
            Step::DelRoute(route) => self.delete_route(route),
            Step::SetSysctl { side, setting, .. } => self.set_sysctl(*side, setting).map(|()| true),
            Step::AddRules(rules) => add_accept_rules_or_roll_back(rules).map(|()| true),
            Step::DelRules(rules) => firewall::remove_forward_accept_rules(rules).map(|()| true),
            Step::SecurePort { port, .. } => {
                self.install_anti_spoofing_nft_table(port).map(|()| true)
            }
            Step::UnsecurePort(port) => PortIngressTable(&port.name)
                .delete()
                .map(|()| true)
                .or_fail_with(|| format!("cannot remove the port security of `{}`", port.name)),
            // Report a change even if there was no table: this step's undo deletes the table that
            // later steps create for the port.
            Step::DelUnusedPortTable(port) => PortIngressTable(port)
                .delete_if_port_gone(self.host)
                .map(|()| true)
                .or_fail_with(|| format!("cannot remove the port security of `{port}`")),
            Step::AwaitForwarding { port, ovs_db } => {
                self.wait_for_port_forwarding(port, ovs_db.as_ref())
            }
            Step::AddNetns { name } => named_netns::add(name).map(|()| true),
            Step::DelNetns { name } => named_netns::delete(name),
            Step::Announce { dev, port, mac, addresses } => {
                self.announce_addresses(dev, port.as_ref(), *mac, addresses)
            }
            Step::Router(router, step) => self.apply_router_step(router, step),
            Step::Lan(step) => self.apply_host_ip_config_step(step),
            Step::Ovs(step) => self.apply_ovs_step(step),
            Step::Tunnel(step) => self.apply_tunnel_step(step),
            Step::Vlan(step) => self.apply_vlan_step(step),
            Step::Nic(step) => self.apply_nic_subinterface_step(step),
            Step::Veth(step) => self.apply_veth_step(step),
            Step::Phys(step) => self.apply_physical_nic_step(step),
            Step::Ipoib(step) => self.apply_ipoib_step(step),
            Step::Shape(step) => self.apply_shaping_step(step),
            Step::Dhcp(step) => self.apply_dhcp_step(step),
            Step::Policy(step) => self.apply_policy_routing_step(step),
            Step::AddBridge { .. }
            | Step::SetAlias { .. }
            | Step::AdoptBridge { .. }
            | Step::SetUp { .. }
            | Step::SetMtu { .. }
            | Step::SetStp { .. }
            | Step::SetSnooping { .. }
            | Step::Rename { .. }
            | Step::SetFlag { .. }
            | Step::SetMac { .. }
            | Step::AddAddress { .. }
            | Step::DelAddress { .. } => self.apply_link_step(step),
        }
    }

    /// Returns a link's interface index. Indices are cached until a step deletes or moves a link.
    ///
    /// The outer error means that the executor has no target namespace, and the inner error is the
    /// lookup's.
    pub(super) fn cached_ifindex(
        &mut self,
        side: NetnsSide,
        name: &IfName,
    ) -> Result<KernelResult<u32>> {
        let mut cached = self.ifindex_cache.iter();
        if let Some((_, _, index)) =
            cached.find(|(cached_side, cached_name, _)| *cached_side == side && cached_name == name)
        {
            return Ok(Ok(*index));
        }

        let index = link::require_index_by_name(self.netlink_for_side(side)?, name.as_str());
        if let Ok(index) = index {
            self.ifindex_cache.push((side, name.clone(), index));
        }
        Ok(index)
    }

    pub(super) fn with_netlink_and_ifindex<T>(
        &mut self,
        side: NetnsSide,
        name: &IfName,
        work: impl FnOnce(&mut NetlinkSocket, u32) -> KernelResult<T>,
    ) -> Result<KernelResult<T>> {
        let index = self.cached_ifindex(side, name)?;
        let netlink = self.netlink_for_side(side)?;
        Ok(index.and_then(|index| work(netlink, index)))
    }

    pub(super) fn netlink_for_side(&mut self, side: NetnsSide) -> Result<&mut NetlinkSocket> {
        match side {
            NetnsSide::Host => Ok(self.host),
            NetnsSide::Target => self.target_netns_and_netlink().map(|(_, netlink)| netlink),
        }
    }
}

/// Returns the step that undoes `step`, which is about to run. The undo step does not delete
/// firewall rules that already exist, because other attachments rely on them.
fn build_undo_step(step: &Step) -> Result<Option<Step>> {
    Ok(match step {
        Step::AddRules(rules) => {
            Some(Step::DelRules(firewall::accept_rules_not_yet_installed(rules)?))
        }
        Step::Lan(HostIpConfigStep::AddRules(rules)) => {
            let new_rules = firewall::accept_rules_not_yet_installed(rules)?;
            Some(Step::Lan(HostIpConfigStep::DelRules(new_rules)))
        }
        _ => step.inverse(),
    })
}

/// Adds firewall rules, all or none. One firewall backend may already have its rules when another
/// backend fails, so the new rules are removed on failure.
pub(super) fn add_accept_rules_or_roll_back<R: Clone>(rules: &[R]) -> Result<()>
where
    for<'r> ForwardAcceptRule: From<&'r R>,
{
    let new_rules = firewall::accept_rules_not_yet_installed(rules)?;
    firewall::ensure_forward_accept_rules(rules).inspect_err(|_| {
        // Ignore errors: rules that cannot be removed carry netpipe's comment, so `gc` finds them
        // later.
        let _ = firewall::remove_forward_accept_rules(&new_rules);
    })
}

impl Drop for Executor<'_> {
    fn drop(&mut self) {
        process::close_sockets_in_background(std::mem::take(&mut self.used_sockets));
    }
}

/// Returns whether a step is run even in a dry run. Such a step checks whether there is anything to
/// delete, and itself skips the deletion.
fn step_checks_dry_run_itself(step: &Step) -> bool {
    matches!(
        step,
        Step::DelUnusedBridge { .. }
            | Step::DelLink { .. }
            | Step::Nic(NicSubinterfaceStep::DelUnusedVlan { .. })
    )
}
