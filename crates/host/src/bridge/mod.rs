//! Implements `netpipe bridge add` and `netpipe bridge del`, for Linux and Open vSwitch bridges.
//! The submodules handle ports, VLANs, changes and repairs.
//!
//! A bridge comes about in one of two ways. `netpipe attach web br0 10.0.0.5/24` creates `br0` if
//! it is missing; such an *automatic* bridge goes away with its last container or tunnel.
//! `netpipe bridge add br0` makes a *permanent* bridge, which stays until it is deleted. Run on an
//! automatic bridge, that command makes it permanent, and run a second time, it adds whatever is
//! missing.
//!
//! netpipe must not change or delete a bridge that someone else has created, and a name proves
//! nothing. So it labels its bridges with an *owner mark*, such as the link alias `netpipe:bridge`,
//! which also tells the two kinds apart. The mark is set last. If the command is killed before
//! that, it leaves an *unfinished* bridge, which the next command recognises, for example by its
//! MAC, and completes.
//!
//! `bridge add` therefore finds a bridge in one of these states:
//! - Missing: it is created.
//! - Automatic or unfinished: it gets the missing settings and the permanent mark. Its *record*,
//!   the settings that netpipe stores for it, is replaced.
//! - Permanent: it gets the missing settings, and the request is merged into its record.
//! - Someone else's: the command fails.
//!
//! Start at `add` and `delete`. Messages that other modules share are at the end.

pub mod addresses;
pub mod bridge_record;
pub mod change;
mod change_steps;
pub mod gateway;
pub mod linux_bridge;
pub mod loop_detection;
pub mod mtu;
pub mod ovs_bridge;
pub mod ovs_port_owner;
pub mod port;
pub(crate) mod recorded_vlans;
pub mod repair;
pub mod vlan_filtering;

pub use linux_bridge::{LinuxBridge, find, list};

use ipnetwork::IpNetwork;

use crate::address::host_link::HostLinkIpAssignmentStage;
use crate::network_manager;
use linux_bridge::{default_mac, read_default_accept_ra};
use loop_detection::LoopCheck;
use netpipe_base::{Error, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::link_kind::{DEFAULT_MTU, bridge as plan};
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::{
    PERMANENT_BRIDGE_OWNER_MARK, format_owner_mark, is_auto_bridge_mark,
};
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, Mac, OWNER_MARK_PREFIX, OvsDatapath, VlanProtocol};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{firewall, sysctl};

/// The shell command prefix for steps that run on the host, and so enter no namespace.
const NO_NETNS_PREFIX: &str = "";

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
    /// Whether this is an Open vSwitch bridge.
    pub ovs: bool,
    pub datapath: Option<OvsDatapath>,
    /// Whether the bridge is created for a Compose service.
    pub compose: bool,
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
            compose: false,
        }
    }
}

impl DesiredBridgeConfig {
    /// Returns the configuration of a Linux bridge without addresses, ports or options.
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
            compose: false,
        }
    }
}

/// The result of [`add`].
#[derive(Debug)]
pub struct BridgeAddOutcome {
    /// Whether the bridge was created. False if it already existed.
    pub created: bool,
    /// The shell commands for the changes made to an existing bridge. Empty for a new bridge.
    pub changes: Vec<String>,
}

/// Creates a bridge. If netpipe already has a matching bridge, adds the settings that it lacks, and
/// makes an automatically created bridge permanent.
pub fn add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<BridgeAddOutcome> {
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        lock_and_add(ctx, desired)
    })
}

/// Does the work of `add` under the bridge's lock: plans, records, and then runs the steps.
fn lock_and_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<BridgeAddOutcome> {
    let _lock = ctx.lock_bridge(&desired.name)?;
    let PlannedAdd { state, steps } = plan_add(ctx, desired)?;

    // Check the new addresses before anything is recorded.
    let new_addresses = addresses::find_new_addresses(ctx, desired, &steps)?;
    let check_addresses =
        |stage| addresses::reclaim_and_check_addresses(ctx, desired, &new_addresses, stage);
    check_addresses(HostLinkIpAssignmentStage::Planned)?;

    // Write the record, and then change the kernel. A permanent bridge's record is merged with the
    // request. For any other bridge, the recorded options are replaced, and the bridge is recorded
    // as belonging to the topology file that is being applied, if any.
    let replaces_record = state != BridgeState::Permanent;
    bridge_record::record_then_create(ctx, desired, replaces_record, || {
        // A container may have taken an address since the first check. Now that the addresses are
        // recorded, no container can take them, so this check is final.
        check_addresses(HostLinkIpAssignmentStage::Recorded)?;
        let loop_check = LoopCheck::probe_if(!desired.ports.is_empty());
        run_steps_and_restore_port_vlans(ctx, &desired.name, &steps, loop_check)
    })?;

    // The bridge is ready, and nothing below fails the command.
    crate::direct_route::enable_forwarding_on_new_link(ctx, &desired.name);
    let created = state == BridgeState::Missing;
    warn_of_network_managers(ctx, desired, created);
    crate::firewall_check::warn_of_blocking_rules(ctx, |collector| {
        let container_subnets = &[];
        collector.check_bridge(desired.name.as_str(), container_subnets)
    });

    let changes = if created {
        Vec::new()
    } else {
        steps_to_shell_commands(&steps, NO_NETNS_PREFIX)
    };
    Ok(BridgeAddOutcome { created, changes })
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
    let target_netns = None;
    let mut executor = Executor::new(&mut netlink, target_netns, &ctx.interrupt);
    // Without a step, nothing new has been connected that could close a loop.
    let loop_check = if steps.is_empty() {
        LoopCheck::Skip
    } else {
        loop_check
    };
    let result = executor.run_steps(steps).and_then(|()| {
        recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, &mut executor, bridge, loop_check)
    });
    // No record is written here, so a rollback has just the kernel steps to undo.
    let restore_no_record = || Ok(());
    keep_or_roll_back_steps(executor, result, restore_no_record)
}

/// Warns if a network manager of the host, such as systemd-networkd, may reconfigure the bridge or
/// its ports.
fn warn_of_network_managers(ctx: &Context, desired: &DesiredBridgeConfig, was_created: bool) {
    // Warn about matching systemd-networkd files only for a new bridge. An existing bridge may rely
    // on a catch-all file for the host's addresses.
    if was_created {
        let netpipe_links = [
            (desired.name.as_str(), "bridge"),
            network_manager::VETH_LINK_PATTERN,
        ];
        if let Some(advice) = network_manager::advice_for_catch_all_network_file(&netpipe_links) {
            ctx.warn(advice.to_string());
        }
    }

    for nic in &desired.ports {
        if let Some(advice) = port::build_unmanage_advice_by_nic_name(ctx, &desired.name, nic) {
            ctx.warn(advice.to_string());
        }
    }
}

/// Returns whether the bridge exists and is permanent, in which case [`add`] merges the request
/// into its record instead of replacing the record.
pub fn is_existing_permanent_bridge(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<bool> {
    Ok(plan_add(ctx, desired)?.state == BridgeState::Permanent)
}

/// Returns the shell commands that [`add`] would run. Changes nothing.
pub fn dry_run_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Vec<String>> {
    let steps = plan_add(ctx, desired)?.steps;
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        let new_addresses = addresses::find_new_addresses(ctx, desired, &steps)?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            &new_addresses,
            HostLinkIpAssignmentStage::Planned,
        )
    })?;
    Ok(steps_to_shell_commands(&steps, NO_NETNS_PREFIX))
}

/// The steps that [`add`] runs, and what planning found out about the bridge.
struct PlannedAdd {
    state: BridgeState,
    steps: Vec<Step>,
}

/// The state in which [`add`] finds the bridge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BridgeState {
    Missing,
    /// The bridge exists, but is automatic or has no owner mark yet.
    NotYetPermanent,
    Permanent,
}

impl BridgeState {
    /// Returns the state of an existing bridge that has `owner_mark`.
    fn from_owner_mark(owner_mark: Option<&str>) -> Self {
        match owner_mark {
            Some(mark) if !is_auto_bridge_mark(mark) => Self::Permanent,
            _ => Self::NotYetPermanent,
        }
    }
}

/// Looks at the bridge, and plans the steps that make it match the request. Changes nothing.
fn plan_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<PlannedAdd> {
    // An Open vSwitch bridge has its owner mark in that switch's database, and a Linux bridge in
    // its link alias.
    if desired.ovs {
        let existing = ovs_bridge::find(ctx, &desired.name)?;
        let steps = ovs_bridge::plan_add(ctx, existing.as_ref(), desired)?;
        let state = match &existing {
            Some(ovs_state) => BridgeState::from_owner_mark(ovs_state.bridge.owner_mark()),
            None => BridgeState::Missing,
        };
        return Ok(PlannedAdd { state, steps });
    }

    let existing = find_existing_linux_bridge(ctx, desired)?;
    let steps = plan_linux_bridge_add(ctx, existing.as_ref(), desired)?;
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
        None => linux_bridge::find_without_ports(ctx, &desired.name),
    }
}

/// Plans adding a bridge's missing addresses and setting it up.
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
        .map(|ip| Step::new_add_address(side, name, *ip))
        .collect();
    if !is_up {
        steps.push(Step::new_link_up(side, name));
    }
    steps
}

/// Plans creating a Linux bridge, or adding the requested settings that `existing` lacks.
pub(crate) fn plan_linux_bridge_add(
    ctx: &Context,
    existing: Option<&LinuxBridge>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut netlink = ctx.open_host_netlink()?;
    // Create the bridge, give it its addresses and set it up.
    let mut steps = plan_creation_and_settings(ctx, existing, desired)?;
    let current_addresses = existing.map_or(&[][..], |bridge| &bridge.addresses);
    let is_up = existing.is_some_and(|bridge| bridge.link.up);
    steps.extend(plan_addresses_and_link_up(
        desired,
        current_addresses,
        is_up,
    ));

    // Turn filtering on before adding ports, which start in the default VLAN.
    if let Some(protocol) = desired.vlans {
        let link = existing.map(|bridge| &bridge.link);
        let ports = existing.map_or(&[][..], |bridge| &bridge.ports);
        let name = &desired.name;
        steps.extend(vlan_filtering::plan_enable(
            &mut netlink,
            name,
            link,
            ports,
            Some(protocol),
        )?);
    }

    for port in &desired.ports {
        steps.extend(plan_enslave_port(
            ctx,
            &mut netlink,
            existing,
            &desired.name,
            port,
        )?);
    }

    // Set the owner mark last, so that a bridge without a mark can be recognised as left by a
    // crash.
    let current_alias = existing
        .and_then(|bridge| bridge.link.alias.clone())
        .unwrap_or_default();
    if current_alias != PERMANENT_BRIDGE_OWNER_MARK {
        steps.push(Step::SetAlias {
            side: NetnsSide::Host,
            name: desired.name.clone(),
            alias: PERMANENT_BRIDGE_OWNER_MARK.into(),
            before: current_alias,
        });
    }
    Ok(steps)
}

/// Plans creating the bridge if it is missing, and setting its `accept_ra` sysctl and MTU.
fn plan_creation_and_settings(
    ctx: &Context,
    existing: Option<&LinuxBridge>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let mac = desired
        .mac
        .unwrap_or_else(|| default_mac(ctx, &desired.name));
    match existing {
        Some(bridge) => {
            check_matches_request(ctx, bridge, desired, mac)?;
        }
        // The MTU is set by a step of its own below, and the owner mark by the caller's last step.
        None => steps.push(Step::AddBridge {
            name: desired.name.clone(),
            mac,
            mtu: None,
            stp: desired.stp,
            creation_mark: None,
        }),
    }

    // Find the value that `accept_ra` has or will start with, so that the bridge can be made to
    // ignore IPv6 router advertisements. A finished bridge is left alone.
    let accept_ra = match existing {
        None => read_default_accept_ra(),
        // A bridge without an owner mark was left unfinished by a crash, so its sysctl may still
        // need setting.
        Some(bridge) if bridge.link.alias.is_none() => {
            sysctl::get(&format!("net/ipv6/conf/{}/accept_ra", desired.name))
        }
        Some(_) => None,
    };
    steps.extend(plan::disable_accept_ra_step(
        &desired.name,
        accept_ra.as_deref(),
    ));

    // Set the MTU in a separate message. The kernel treats an MTU given at creation as automatic,
    // and adjusts it to the bridge's ports.
    let current_mtu = existing.map_or(DEFAULT_MTU, |bridge| bridge.link.mtu);
    if let Some(desired_mtu) = desired.mtu.filter(|mtu| *mtu != current_mtu) {
        steps.push(Step::new_set_mtu(
            NetnsSide::Host,
            &desired.name,
            desired_mtu,
            current_mtu,
        ));
    }
    Ok(steps)
}

/// Plans making a link a port of the bridge. Returns `None` if it already is one.
fn plan_enslave_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    existing_bridge: Option<&LinuxBridge>,
    bridge_name: &IfName,
    port: &IfName,
) -> Result<Option<Step>> {
    let port_link = links::require_link(netlink, port)?;
    // A link's master is the bridge or bond of which it is a port, and it can have just one.
    match port_link.master {
        Some(master)
            if existing_bridge
                .is_some_and(|existing_bridge| existing_bridge.link.index == master) =>
        {
            Ok(None)
        }
        Some(_) => Err(already_enslaved_error(ctx, port)),
        None => {
            let old_master = None;
            Ok(Some(Step::new_set_master(
                port,
                Some(bridge_name),
                old_master,
            )))
        }
    }
}

/// Fails if an existing bridge is not netpipe's, or differs from the request. An unfinished bridge
/// has no owner mark, but counts as netpipe's. It is recognised by `planned_mac`, the MAC that this
/// request would give a new bridge, or by `plan::is_half_created`.
fn check_matches_request(
    ctx: &Context,
    bridge: &LinuxBridge,
    desired: &DesiredBridgeConfig,
    planned_mac: Mac,
) -> Result<()> {
    let link = &bridge.link;
    let is_unfinished = plan::is_half_created(link, Some(ctx.store_id()?))
        || (link.alias.is_none() && link.mac == Some(planned_mac));
    if !bridge.is_owned_by_netpipe() && !is_unfinished {
        return Err(Error::conflict(format!(
            "bridge `{}` already exists, and is not managed by netpipe",
            link.name
        ))
        .with_hint("attach to it as it is, or specify another name"));
    }

    // An unfinished bridge may not have its MTU yet.
    let mut differences = Vec::new();
    if let Some(mtu) = desired.mtu
        && mtu != link.mtu
        && !is_unfinished
    {
        differences.push(format!("its MTU is {}, not {mtu}", link.mtu));
    }
    if let Some(mac) = desired.mac.filter(|mac| Some(*mac) != link.mac) {
        differences.push(format!("its MAC is not {mac}"));
    }
    if desired.stp && !link.stp {
        differences.push("it is not running the spanning tree protocol".into());
    }
    // If VLAN filtering is off, that is no difference: it is simply turned on.
    if let Some(desired_protocol) = desired.vlans
        && link.vlan_filtering
        && link.vlan_protocol != desired_protocol
    {
        let current_protocol = link.vlan_protocol;
        differences.push(format!(
            "its VLAN protocol is {current_protocol}, not {desired_protocol}"
        ));
    }
    reject_differing_options(&differences)
}

/// Removes a Linux or Open vSwitch bridge that netpipe created, and returns whether the bridge or
/// its recorded options existed.
pub fn delete(ctx: &Context, name: &IfName, ovs: bool) -> Result<bool> {
    with_error_context(&format!("cannot remove bridge `{name}`"), || {
        let _lock = ctx.lock_bridge(name)?;
        if ctx.is_link_used(name)? {
            return Err(Error::conflict("attachments use it")
                .with_hint("see `netpipe list`; detach them first"));
        }

        reject_network_gateway_on_bridge(ctx, name)?;

        if ovs {
            ovs_bridge::delete(ctx, name)
        } else {
            delete_linux_bridge(ctx, name)
        }
    })
}

/// Fails if the bridge has the gateway of a network that netpipe manages.
fn reject_network_gateway_on_bridge(ctx: &Context, name: &IfName) -> Result<()> {
    for (network, spec) in ctx.registry()?.readable_networks()? {
        if spec.is_managed() && spec.bridge.as_ref() == Some(name) {
            return Err(
                Error::conflict(format!("the gateway of network `{network}` is on it"))
                    .with_hint(format!("remove that first: netpipe network del {network}")),
            );
        }
    }
    Ok(())
}

/// Deletes a Linux bridge with its firewall rules and records. The caller holds the bridge's lock.
fn delete_linux_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    // A port added with `--take-address` has moved the host's own addresses to the bridge. Deleting
    // the bridge would take those addresses with it.
    port::require_no_moved_addresses(ctx, name)?;
    // Plan the removal: first netpipe's firewall rules for the bridge, and then the bridge if it
    // still exists.
    let mut steps = Vec::new();
    let rules = firewall::list_own_bridge_accept_rules(Some(name.as_str()))?;
    if !rules.is_empty() {
        steps.push(Step::DelRules(rules));
    }

    let bridge = find(ctx, name)?;
    if let Some(bridge) = &bridge {
        let is_unfinished = linux_bridge::is_half_created(ctx, &bridge.link, name);
        // The bridge may belong to someone else, for example if the user has deleted netpipe's
        // bridge and created another of the same name.
        if !bridge.is_owned_by_netpipe() && !is_unfinished {
            return delete_record_of_replaced_bridge(ctx, name);
        }
        require_no_tunnel_ports(ctx, name)?;
        reject_unrecorded_container_ports(ctx, bridge)?;

        // Release the remaining ports instead of deleting them: they are not netpipe's.
        for port in &bridge.ports {
            if let Ok(port_name) = port.name.parse::<IfName>() {
                let new_master = None;
                steps.push(Step::new_set_master(&port_name, new_master, Some(name)));
            }
        }
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: name.clone(),
            // An unfinished bridge has no owner mark, so its MAC identifies it.
            mac: if is_unfinished { bridge.link.mac } else { None },
            mark: bridge.link.alias.clone(),
        });
    }

    let had_record = bridge_record::delete_record_then_bridge(ctx, name, || {
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
    })?;
    port::delete_nic_port_records_of_bridge(ctx, name)?;
    Ok(had_record || bridge.is_some())
}

/// Deletes the record of a bridge whose name now belongs to a bridge that is not netpipe's.
///
/// # Errors
/// Returns a conflict if no options were recorded for the bridge.
fn delete_record_of_replaced_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    let is_recorded =
        bridge_record::find(ctx, name)?.is_some_and(|record| record.records_bridge_itself());
    let had_options = if is_recorded {
        bridge_record::delete(ctx, name)?
    } else {
        false
    };
    if !had_options {
        return Err(
            Error::conflict("it is not managed by netpipe, so it was not removed")
                .with_hint(format!("remove it yourself: ip link del {name}")),
        );
    }

    ctx.warn(format!(
        "the existing bridge `{name}` is not managed by netpipe, so it was not removed"
    ));
    Ok(true)
}

/// Fails if a recorded tunnel is a port of `bridge`.
fn require_no_tunnel_ports(ctx: &Context, bridge: &IfName) -> Result<()> {
    let tunnels = ctx.registry()?.tunnels()?;
    let tunnel = tunnels
        .iter()
        .find(|record| record.bridge.as_ref() == Some(bridge));
    let Some(tunnel) = tunnel else {
        return Ok(());
    };

    Err(
        Error::conflict(format!("the tunnel `{}` is its port", tunnel.name)).with_hint(format!(
            "remove that first: netpipe tunnel del {}",
            tunnel.name
        )),
    )
}

/// Fails if a port of the bridge has another store's owner mark, or has netpipe's mark and leads
/// into a container. The caller has checked that no recorded attachment uses the bridge.
fn reject_unrecorded_container_ports(ctx: &Context, bridge: &LinuxBridge) -> Result<()> {
    // A port's owner mark contains the ID of the store that made it. Formatting a mark with an
    // empty remainder gives the prefix of this store's marks.
    let own_mark_prefix = format_owner_mark(Some(ctx.store_id()?), "");
    let has_port_of_other_store = bridge
        .ports
        .iter()
        .filter_map(|port| port.alias.as_deref())
        .any(|alias| alias.starts_with(OWNER_MARK_PREFIX) && !alias.starts_with(&own_mark_prefix));
    if has_port_of_other_store {
        let name = &bridge.link.name;
        return Err(
            Error::conflict("attachments of another state directory use it").with_hint(format!(
                "detach them with that --state-dir; to list them: netpipe bridge show {name}"
            )),
        );
    }

    // Look for a port that netpipe made for a container, and that has outlived its record.
    let container_port = bridge
        .ports
        .iter()
        .find(|port| port.peer_in_other_netns && links::has_owner_mark(port));
    let Some(port) = container_port else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "its port `{}` leads into a container, and has no record",
        netpipe_spec::escape_and_truncate(&port.name)
    ))
    .with_hint("`netpipe check --repair` records it; `netpipe gc --force` removes it"))
}

/// Fails with a conflict if there are differences between an existing object and the request.
pub(crate) fn reject_differing_options(differences: &[String]) -> Result<()> {
    if differences.is_empty() {
        return Ok(());
    }
    Err(
        Error::conflict(format!("it exists, and {}", differences.join("; "))).with_hint(
            "to change it, pass --exact with all its options, or use `netpipe apply --prune`",
        ),
    )
}

/// Warns about the settings that an existing object keeps although the command omitted them.
pub(crate) fn warn_that_omitted_settings_stay(ctx: &Context, object: &str, kept: &[String]) {
    if !kept.is_empty() {
        ctx.warn(format!(
            "{object} keeps {}; to remove what the command does not name, pass --exact",
            kept.join(", ")
        ));
    }
}

/// Builds the error for a link that is already a port of another device.
pub(crate) fn already_enslaved_error(ctx: &Context, port: &IfName) -> Error {
    Error::conflict(format!("`{port}` is already a port of another device")).with_hint(format!(
        "remove it from the bridge first: {}",
        port::format_port_removal_command(ctx, port.as_str())
    ))
}
