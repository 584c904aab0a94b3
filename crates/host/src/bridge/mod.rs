//! Implements `netpipe bridge add`, for Linux and Open vSwitch bridges.
//!
//! An *automatic* bridge is created for an attachment, and goes away with its last container or
//! tunnel. `bridge add` makes a *permanent* one. The owner mark tells them apart, and is set last:
//! a killed command leaves an *unfinished* bridge, which the next recognises, for example by its
//! MAC.
//!
//! `bridge add` finds a bridge in one of these states:
//! - Missing: it is created.
//! - Automatic or unfinished: it gets the missing settings, the permanent mark and a new record.
//! - Permanent: it gets the missing settings, and the request is merged into its record.
//! - Someone else's: the command fails.

mod add_steps;
pub mod addresses;
pub mod bridge_record;
pub mod change;
mod change_plan;
mod change_steps;
mod delete;
pub mod gateway;
pub mod host_paths;
pub mod linux_bridge;
pub mod mtu;
pub mod mtu_limits;
pub mod mtu_refit;
pub mod of_network;
mod option_differences;
pub mod ovs_bridge;
pub mod ownership;
pub mod port;
pub(crate) mod recorded_vlans;
pub mod repair;
pub mod vlan_filtering;

pub use delete::{delete, delete_or_disown, delete_unused_bridges_in_batch};
pub use linux_bridge::{LinuxBridge, find, list};

use ipnetwork::IpNetwork;

use crate::address::host_link::HostLinkIpAssignmentStage;
use crate::loop_detection::LoopCheck;
use add_steps::plan_linux_bridge_add;
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_context::Context;
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::undo::keep_or_roll_back_steps;
use netpipe_exec::{Executor, vlan_notrack};
use netpipe_lookup::network_manager;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::is_auto_bridge_mark;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, Mac, OvsDatapath, VlanProtocol};
use netpipe_sys::addr::InterfaceAddress;

/// The settings that a command or topology requests for a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredBridgeConfig {
    pub name: IfName,
    pub addresses: Vec<IpNetwork>,
    pub mtu: Option<u32>,
    /// The bridge's MAC. If `None`, a new bridge gets a MAC derived from its name and the host, so
    /// that the MAC does not follow the ports.
    pub mac: Option<Mac>,
    pub stp: bool,
    /// The VLAN protocol for VLAN filtering. `None` if filtering is not requested.
    pub vlans: Option<VlanProtocol>,
    /// The host's existing links that become ports of the bridge.
    pub ports: Vec<IfName>,
    pub ovs: bool,
    pub datapath: Option<OvsDatapath>,
    /// Whether a change leaves the addresses that netpipe has not recorded.
    pub keeps_foreign_addresses: bool,
}

impl From<&BridgeItem> for DesiredBridgeConfig {
    /// Converts a bridge of a topology file. Omits the ports whose addresses move to the bridge,
    /// because those need `bridge port add`.
    fn from(item: &BridgeItem) -> Self {
        let plain_ports = item.ports.iter().filter(|port| port.take_address.is_none());
        Self {
            name: item.name.clone(),
            addresses: item.addresses.clone(),
            mtu: item.mtu.map(|mtu| mtu.0),
            mac: item.mac.as_ref().map(|mac| mac.0),
            stp: item.stp,
            vlans: item.vlan_protocol,
            ports: plain_ports.map(|port| port.name.clone()).collect(),
            ovs: item.ovs,
            datapath: item.datapath,
            keeps_foreign_addresses: false,
        }
    }
}

impl DesiredBridgeConfig {
    pub fn with_defaults(name: &IfName) -> Self {
        Self {
            name: name.clone(),
            addresses: Vec::new(),
            mtu: None,
            mac: None,
            stp: false,
            vlans: None,
            ports: Vec::new(),
            ovs: false,
            datapath: None,
            keeps_foreign_addresses: false,
        }
    }
}

#[derive(Debug)]
pub struct BridgeAddOutcome {
    pub created: bool,
    /// The shell commands for the changes made to an existing bridge. Empty for a new bridge.
    pub changes: Vec<String>,
}

/// Creates a bridge. If netpipe already has a matching bridge, adds the settings that it lacks, and
/// makes an automatically created bridge permanent.
pub fn add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<BridgeAddOutcome> {
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        mtu::add_nics_with_mtu_check_and_resize(ctx, &desired.name, &desired.ports, || {
            lock_and_add(ctx, desired)
        })
    })
}

fn lock_and_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<BridgeAddOutcome> {
    let _lock = ctx.lock_bridge(&desired.name)?;
    let PlannedAdd { state, steps } = plan_add(ctx, desired)?;
    of_network::store_bridge_origin_in_waiting_networks(ctx)?;

    let new_addresses = addresses::find_new_addresses(ctx, desired, &steps)?;
    addresses::reclaim_and_validate_planned_ips(ctx, desired, &steps)?;

    // Write the record, and then change the kernel. A permanent bridge's record is merged with the
    // request. For any other bridge, the recorded options are replaced, and the bridge is recorded
    // as belonging to the topology file that is being applied, if any.
    let replaces_record = state != BridgeState::Permanent;
    bridge_record::record_then_create(ctx, desired, replaces_record, || {
        // A container may have taken an address since the first check. Now that the addresses are
        // recorded, no container can take them, so this check is final.
        let stage = HostLinkIpAssignmentStage::Recorded;
        addresses::reclaim_and_check_addresses(ctx, desired, &new_addresses, stage)?;
        let loop_check = LoopCheck::select_probe_mode_if_loop_possible(!desired.ports.is_empty());
        run_steps_and_restore_port_vlans(ctx, &desired.name, &steps, loop_check)
    })?;

    // The bridge is ready, and nothing below fails the command.
    crate::direct_route::enable_forwarding_on_new_link(ctx, &desired.name);
    let created = state == BridgeState::Missing;
    if created || !is_request_from_compose_or_topology(ctx) {
        ownership::save_bridge_as_owned_by_netpipe(ctx, &desired.name);
    }
    warn_of_managers_and_firewall(ctx, desired, created);

    let changes =
        if created { Vec::new() } else { steps_to_shell_commands(&steps, NsenterPrefix::NONE) };
    Ok(BridgeAddOutcome { created, changes })
}

/// Returns whether the request comes from a file. Applying that again takes no bridge back from a
/// network manager.
fn is_request_from_compose_or_topology(ctx: &Context) -> bool {
    ctx.origin.is_compose_provider() || ctx.origin.topology_name().is_some()
}

/// Runs the steps and restores the recorded VLANs of the bridge's ports, all or nothing. With
/// `LoopCheck::Probe` and at least one step, also probes for a loop and rolls back if there is one.
pub(crate) fn run_steps_and_restore_port_vlans(
    ctx: &Context,
    bridge: &IfName,
    steps: &[Step],
    loop_check: LoopCheck,
) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    if steps.is_empty() {
        vlan_notrack::sync_nft_table_for_bridge(&mut netlink, bridge);
    }

    let target_netns = None;
    let mut executor = Executor::new(&mut netlink, target_netns, &ctx.interrupt);
    // Without a step, nothing new has been connected that could close a loop.
    let loop_check = if steps.is_empty() { LoopCheck::Skip } else { loop_check };
    let result = executor.run_steps(steps).and_then(|()| {
        recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, &mut executor, bridge, loop_check)
    });
    // No record is written here, so a rollback has just the kernel steps to undo.
    let restore_no_record = || Ok(());
    keep_or_roll_back_steps(executor, result, restore_no_record)
}

/// Warns if a network manager of the host, such as systemd-networkd, may reconfigure the bridge or
/// its ports, or if a firewall may block its traffic.
fn warn_of_managers_and_firewall(ctx: &Context, desired: &DesiredBridgeConfig, was_created: bool) {
    // Warn about matching systemd-networkd files only for a new bridge. An existing bridge may rely
    // on a catch-all file for the host's addresses.
    if was_created {
        let netpipe_links = [(desired.name.as_str(), "bridge"), network_manager::VETH_LINK_PATTERN];
        if let Some(advice) = network_manager::advice_for_catch_all_network_file(&netpipe_links) {
            ctx.warn(advice.to_string());
        }
    }

    for nic in &desired.ports {
        if let Some(advice) = port::build_unmanage_advice_by_nic_name(ctx, &desired.name, nic) {
            ctx.warn(advice.to_string());
        }
    }

    crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
        let container_subnets = &[];
        collector.check_bridge(desired.name.as_str(), container_subnets)
    });
}

/// Returns whether the bridge exists and is permanent, in which case [`add`] merges the request
/// into its record instead of replacing the record.
pub fn is_existing_permanent_bridge(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<bool> {
    Ok(plan_add(ctx, desired)?.state == BridgeState::Permanent)
}

/// Returns the shell commands that [`add`] would run. Changes nothing.
pub fn dry_run_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Vec<String>> {
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        let steps = plan_add(ctx, desired)?.steps;
        addresses::reclaim_and_validate_planned_ips(ctx, desired, &steps)?;
        Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE))
    })
}

struct PlannedAdd {
    state: BridgeState,
    steps: Vec<Step>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BridgeState {
    Missing,
    /// The bridge exists, but is automatic or has no owner mark yet.
    NotYetPermanent,
    Permanent,
}

impl BridgeState {
    fn from_owner_mark(owner_mark: Option<&str>) -> Self {
        match owner_mark {
            Some(mark) if !is_auto_bridge_mark(mark) => Self::Permanent,
            _ => Self::NotYetPermanent,
        }
    }
}

fn plan_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<PlannedAdd> {
    if is_request_from_compose_or_topology(ctx)
        && let Some(awaited) =
            ownership::find_unavailable_bridge_taken_by_manager(ctx, &desired.name)?
    {
        return Err(awaited.to_error());
    }
    if desired.stp {
        crate::recorded_loops::reject_enabling_stp_if_it_blocks_gateway(ctx, &desired.name)?;
    }

    // An Open vSwitch bridge has its owner mark in that switch's database, and a Linux bridge in
    // its link alias.
    if desired.ovs {
        let existing = ovs_bridge::find(ctx, &desired.name)?;
        let steps = ovs_bridge::plan_add(ctx, existing.as_ref(), desired)?;
        let steps = host_paths::guard_steps(ctx, steps)?;
        let state = match &existing {
            Some(ovs_state) => BridgeState::from_owner_mark(ovs_state.bridge.owner_mark()),
            None => BridgeState::Missing,
        };
        return Ok(PlannedAdd { state, steps });
    }

    let existing = find_existing_linux_bridge(ctx, desired)?;
    let steps = plan_linux_bridge_add(ctx, existing.as_ref(), desired)?;
    let steps = host_paths::guard_steps(ctx, steps)?;
    let state = match &existing {
        Some(bridge) => BridgeState::from_owner_mark(bridge.link.alias.as_deref()),
        None => BridgeState::Missing,
    };
    Ok(PlannedAdd { state, steps })
}

/// Looks up the Linux bridge. Reads its ports only if VLAN filtering is requested, since planning
/// needs them only then.
pub fn find_existing_linux_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<LinuxBridge>> {
    match desired.vlans {
        Some(_) => find(ctx, &desired.name),
        None => linux_bridge::find_bridge_without_listing_ports(ctx, &desired.name),
    }
}

pub fn plan_addresses_and_link_up(
    desired: &DesiredBridgeConfig,
    current_addresses: &[InterfaceAddress],
    is_up: bool,
) -> Vec<Step> {
    let side = NetnsSide::Host;
    let name = &desired.name;

    let mut steps: Vec<_> = desired
        .addresses
        .iter()
        .filter(|ip| !current_addresses.iter().any(|address| address.ip == **ip))
        .map(|ip| Step::build_add_address_step(side, name, *ip))
        .collect();
    if !is_up {
        steps.push(Step::build_link_up_step(side, name));
    }
    steps
}

pub(crate) fn reject_differing_options(differences: &[String]) -> Result<()> {
    if differences.is_empty() {
        return Ok(());
    }
    Err(Error::conflict(format!("it exists, and {}", differences.join("; "))).with_hint(
        "to change it, pass --exact with all its options; for a topology file, pass --prune",
    ))
}

pub(crate) fn already_enslaved_error(ctx: &Context, port: &IfName) -> Error {
    Error::conflict(format!("`{port}` is already a port of another device")).with_hint(
        port::build_port_removal_hint(ctx, port.as_str(), "remove it from the bridge first"),
    )
}
