//! Bridges, of Linux and of Open vSwitch, with their ports and VLANs. This file adds and removes them.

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
use netpipe_base::{Error, Result};
use netpipe_context::messages::{steps_to_shell_commands, with_error_context};
use netpipe_context::undo::{keep_or_roll_back_steps, run_steps_or_roll_back};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_plan::link_kind::bridge as plan;
use netpipe_plan::{NetnsSide, Step};
use netpipe_registry::record::{
    PERMANENT_BRIDGE_OWNER_MARK, format_owner_mark, is_auto_bridge_mark,
};
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{IfName, Mac, OWNER_MARK_PREFIX, OvsDatapath, VlanProtocol};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{firewall, sysctl};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredBridgeConfig {
    pub name: IfName,
    pub addresses: Vec<IpNetwork>,
    pub mtu: Option<u32>,
    /// By default the MAC is derived from the name, so that it never changes.
    pub mac: Option<Mac>,
    pub stp: bool,
    /// The VLAN protocol, if VLAN filtering is to be on.
    pub vlans: Option<VlanProtocol>,
    pub ports: Vec<IfName>,
    /// Whether it is an Open vSwitch bridge.
    pub ovs: bool,
    pub datapath: Option<OvsDatapath>,
    /// Whether it is created for a Compose service.
    pub compose: bool,
}

impl From<&BridgeItem> for DesiredBridgeConfig {
    /// Leaves out the ports that need `bridge port add`.
    fn from(item: &BridgeItem) -> Self {
        let plain = item.ports.iter().filter(|port| port.take.is_none());
        Self {
            name: item.name.clone(),
            addresses: item.addresses.clone(),
            mtu: item.mtu.map(|mtu| mtu.0),
            mac: item.mac.as_ref().map(|mac| mac.0),
            stp: item.stp,
            vlans: item.vlans,
            ports: plain.map(|port| port.name.clone()).collect(),
            ovs: item.ovs,
            datapath: item.datapath,
            compose: false,
        }
    }
}

impl DesiredBridgeConfig {
    /// A Linux bridge without addresses, ports or options.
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

/// What [`add`] did.
#[derive(Debug)]
pub struct BridgeAddOutcome {
    pub made: bool,
    /// What an existing bridge lacked, as commands.
    pub changes: Vec<String>,
}

/// Creates a bridge. An existing bridge of netpipe's is accepted if it matches the request, and gets
/// what it lacks; an automatic one becomes permanent.
pub fn add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<BridgeAddOutcome> {
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        let _lock = ctx.lock_bridge(&desired.name)?;
        let (mark, steps) = plan_add(ctx, desired)?;
        let new = addresses::find_new_addresses(ctx, desired, &steps)?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            &new,
            HostLinkIpAssignmentStage::Planned,
        )?;
        // An automatic bridge that becomes permanent counts as new, and so joins this topology.
        bridge_record::record_then_create(ctx, desired, !has_permanent_bridge_mark(&mark), || {
            addresses::reclaim_and_check_addresses(
                ctx,
                desired,
                &new,
                HostLinkIpAssignmentStage::Recorded,
            )?;
            run_steps_and_restore_port_vlans(ctx, &desired.name, &steps, !desired.ports.is_empty())
        })?;
        crate::direct_route::enable_forwarding_on_new_link(ctx, &desired.name);
        warn_of_network_managers(ctx, desired, mark.is_none());
        crate::firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(desired.name.as_str(), &[])
        });
        Ok(BridgeAddOutcome {
            made: mark.is_none(),
            changes: mark.map_or_else(Vec::new, |_| steps_to_shell_commands(&steps, "")),
        })
    })
}

/// Runs steps and restores the ports' VLANs, atomically. If they `connect` something to the bridge, a loop undoes them.
pub(crate) fn run_steps_and_restore_port_vlans(
    ctx: &Context,
    bridge: &IfName,
    steps: &[Step],
    connect: bool,
) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let mut executor = Executor::new(&mut netlink, None, &ctx.interrupt);
    let probes = connect && !steps.is_empty();
    let done = executor.run_steps(steps).and_then(|()| {
        recorded_vlans::apply_port_vlans_and_probe_for_loop(ctx, &mut executor, bridge, probes)
    });
    keep_or_roll_back_steps(executor, done, || Ok(()))
}

fn warn_of_network_managers(ctx: &Context, desired: &DesiredBridgeConfig, is_new: bool) {
    // An older bridge may have the host's addresses from that very file.
    let own = [
        (desired.name.as_str(), "bridge"),
        network_manager::VETH_LINK_PATTERN,
    ];
    let own = is_new
        .then(|| network_manager::advice_for_catch_all_network_file(&own))
        .flatten();
    let ports = desired.ports.iter();
    let ports =
        ports.filter_map(|nic| port::build_unmanage_advice_by_nic_name(ctx, &desired.name, nic));
    for advice in own.into_iter().chain(ports) {
        ctx.warn(advice.to_string());
    }
}

fn has_permanent_bridge_mark(mark: &Option<Option<String>>) -> bool {
    mark.iter().flatten().any(|mark| !is_auto_bridge_mark(mark))
}

/// Whether [`add`] would merge this request with the bridge's record, and not replace that.
pub fn is_existing_permanent_bridge(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<bool> {
    Ok(has_permanent_bridge_mark(&plan_add(ctx, desired)?.0))
}

/// The steps [`add`] would run, as commands. Nothing is changed.
pub fn dry_run_add(ctx: &Context, desired: &DesiredBridgeConfig) -> Result<Vec<String>> {
    let steps = plan_add(ctx, desired)?.1;
    with_error_context(&format!("cannot add bridge `{}`", desired.name), || {
        let new = addresses::find_new_addresses(ctx, desired, &steps)?;
        addresses::reclaim_and_check_addresses(
            ctx,
            desired,
            &new,
            HostLinkIpAssignmentStage::Planned,
        )
    })?;
    Ok(steps_to_shell_commands(&steps, ""))
}

/// The existing bridge's mark, if any, and the steps.
fn plan_add(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<(Option<Option<String>>, Vec<Step>)> {
    if desired.ovs {
        let found = ovs_bridge::find(ctx, &desired.name)?;
        let steps = ovs_bridge::plan_add(ctx, found.as_ref(), desired)?;
        let mark = found.map(|found| found.bridge.owner_mark().map(str::to_owned));
        return Ok((mark, steps));
    }
    let found = find_existing_linux_bridge(ctx, desired)?;
    let steps = plan_linux_bridge_add(ctx, found.as_ref(), desired)?;
    Ok((found.map(|found| found.link.alias), steps))
}

/// Looks up the bridge, with as much detail as `plan_add` needs.
pub fn find_existing_linux_bridge(
    ctx: &Context,
    desired: &DesiredBridgeConfig,
) -> Result<Option<LinuxBridge>> {
    match desired.vlans {
        Some(_) => find(ctx, &desired.name),
        None => linux_bridge::find_without_ports(ctx, &desired.name),
    }
}

/// The steps that add a bridge's missing addresses and set it up.
pub fn plan_addresses_and_link_up(
    desired: &DesiredBridgeConfig,
    held: &[InterfaceAddress],
    is_up: bool,
) -> Vec<Step> {
    let side = NetnsSide::Host;
    let name = &desired.name;
    let lacks = |ip: &&IpNetwork| !held.iter().any(|held| held.ip == **ip);
    let addresses = desired.addresses.iter().filter(lacks);
    let addresses = addresses.map(|ip| Step::new_add_address(side, name, *ip));
    let up = (!is_up).then(|| Step::new_link_up(side, name));
    addresses.chain(up).collect()
}

/// Refuses an existing object that differs from the request.
pub(crate) fn reject_differing_options(differs: &[String]) -> Result<()> {
    if differs.is_empty() {
        return Ok(());
    }
    Err(
        Error::conflict(format!("it exists, and {}", differs.join("; "))).with_hint(
            "to change it, pass --exact with all its options, or use `netpipe apply --prune`",
        ),
    )
}

/// Tells what a repeated command has left in place.
pub(crate) fn warn_that_omitted_settings_stay(ctx: &Context, object: &str, kept: &[String]) {
    if !kept.is_empty() {
        ctx.warn(format!(
            "{object} keeps {}; to remove what the command does not name, pass --exact",
            kept.join(", ")
        ));
    }
}

/// The error for a link that is already a port of another device.
pub(crate) fn already_enslaved_error(ctx: &Context, port: &IfName) -> Error {
    Error::conflict(format!("`{port}` is a port of another device already")).with_hint(format!(
        "take it out first: {}",
        port::format_port_removal_command(ctx, port.as_str())
    ))
}

pub(crate) fn plan_linux_bridge_add(
    ctx: &Context,
    existing: Option<&LinuxBridge>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut netlink = ctx.open_host_netlink()?;
    let mut steps = plan_creation_and_settings(ctx, existing, desired)?;
    let held = existing.map_or(&[][..], |found| &found.addresses);
    let is_up = existing.is_some_and(|found| found.link.up);
    steps.extend(plan_addresses_and_link_up(desired, held, is_up));
    // Turn filtering on before adding ports, which start in the default VLAN.
    if let Some(protocol) = desired.vlans {
        let link = existing.map(|found| &found.link);
        let ports = existing.map_or(&[][..], |found| &found.ports);
        let name = &desired.name;
        let on = vlan_filtering::plan_enable(&mut netlink, name, link, ports, Some(protocol));
        steps.extend(on?);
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
    // The mark comes last, so a bridge without it is recognised as left by a crash.
    let before = existing
        .and_then(|found| found.link.alias.clone())
        .unwrap_or_default();
    if before != PERMANENT_BRIDGE_OWNER_MARK {
        steps.push(Step::SetAlias {
            side: NetnsSide::Host,
            name: desired.name.clone(),
            alias: PERMANENT_BRIDGE_OWNER_MARK.into(),
            before,
        });
    }
    Ok(steps)
}

/// The steps that create a bridge if it is missing, and apply its own settings.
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
        Some(found) => {
            let is_newborn = plan::is_half_created(&found.link, Some(ctx.store_id()?));
            check_matches_request(found, desired, mac, is_newborn)?;
        }
        None => steps.push(Step::AddBridge {
            name: desired.name.clone(),
            mac,
            mtu: None,
            stp: desired.stp,
            birth: None,
        }),
    }
    let accept_ra = match existing {
        None => read_default_accept_ra(),
        // A crash left this bridge unfinished.
        Some(found) if found.link.alias.is_none() => {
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
    let mtu = existing.map_or(1500, |found| found.link.mtu);
    if let Some(wanted_mtu) = desired.mtu.filter(|wanted| *wanted != mtu) {
        steps.push(Step::new_set_mtu(
            NetnsSide::Host,
            &desired.name,
            wanted_mtu,
            mtu,
        ));
    }
    Ok(steps)
}

/// The step that enslaves a link, unless it already is a port of this bridge.
fn plan_enslave_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: Option<&LinuxBridge>,
    name: &IfName,
    port: &IfName,
) -> Result<Option<Step>> {
    let found = links::require_link(netlink, port)?;
    match found.master {
        Some(master) if bridge.is_some_and(|bridge| bridge.link.index == master) => Ok(None),
        Some(_) => Err(already_enslaved_error(ctx, port)),
        None => Ok(Some(Step::new_set_master(port, Some(name), None))),
    }
}

/// Refuses an existing bridge that is foreign or differs. An unmarked bridge counts as netpipe's if
/// it has `mac`, which a killed `bridge add` would have given it, or if a killed attach created it
/// (`is_newborn`).
fn check_matches_request(
    found: &LinuxBridge,
    desired: &DesiredBridgeConfig,
    mac: Mac,
    is_newborn: bool,
) -> Result<()> {
    let link = &found.link;
    let mut differs = Vec::new();
    let unmarked = link.alias.is_none() && link.mac == Some(mac) || is_newborn;
    if let Some(mtu) = desired.mtu.filter(|mtu| *mtu != link.mtu && !unmarked) {
        differs.push(format!("its MTU is {}, not {mtu}", link.mtu));
    }
    if let Some(mac) = desired.mac.filter(|mac| Some(*mac) != link.mac) {
        differs.push(format!("its MAC is not {mac}"));
    }
    if desired.stp && !link.stp {
        differs.push("it is not running the spanning tree protocol".into());
    }
    if let Some(wanted) = desired.vlans
        && link.vlan_filtering
        && link.vlan_protocol != wanted
    {
        let is = link.vlan_protocol;
        differs.push(format!("its VLAN protocol is {is}, not {wanted}"));
    }
    if !(found.is_owned_by_netpipe() || unmarked) {
        return Err(Error::conflict(format!(
            "there is a bridge `{}`, and it is not netpipe's",
            link.name
        ))
        .with_hint("attach to it as it is, or specify another name"));
    }
    reject_differing_options(&differs)
}

/// Removes a Linux or Open vSwitch bridge that netpipe created, and returns whether it existed.
pub fn delete(ctx: &Context, name: &IfName, ovs: bool) -> Result<bool> {
    with_error_context(&format!("cannot remove bridge `{name}`"), || {
        let _lock = ctx.lock_bridge(name)?;
        if ctx.is_link_used(name)? {
            return Err(Error::conflict("attachments use it")
                .with_hint("see `netpipe list`; detach them first"));
        }
        let mut networks = ctx.registry()?.readable_networks()?.into_iter();
        if let Some((network, _)) =
            networks.find(|(_, spec)| spec.is_managed() && spec.bridge.as_ref() == Some(name))
        {
            return Err(
                Error::conflict(format!("the gateway of network `{network}` is on it"))
                    .with_hint(format!("remove that first: netpipe network del {network}")),
            );
        }
        if ovs {
            ovs_bridge::delete(ctx, name)
        } else {
            delete_linux_bridge(ctx, name)
        }
    })
}

fn delete_linux_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    port::require_no_moved_addresses(ctx, name)?;
    let mut steps = Vec::new();
    let rules = firewall::list_own_bridge_accept_rules(Some(name.as_str()))?;
    if !rules.is_empty() {
        steps.push(Step::DelRules(rules));
    }
    let found = find(ctx, name)?;
    if let Some(found) = &found {
        let is_unfinished = linux_bridge::is_half_created(ctx, &found.link, name);
        if !found.is_owned_by_netpipe() && !is_unfinished {
            return delete_record_of_replaced_bridge(ctx, name);
        }
        require_no_tunnel_ports(ctx, name)?;
        reject_unrecorded_container_ports(ctx, found)?;
        // Foreign ports are released, not deleted.
        steps.extend(found.ports.iter().filter_map(|port| {
            let port: IfName = port.name.parse().ok()?;
            Some(Step::new_set_master(&port, None, Some(name)))
        }));
        steps.push(Step::DelLink {
            side: NetnsSide::Host,
            name: name.clone(),
            mac: found.link.mac.filter(|_| is_unfinished),
            mark: found.link.alias.clone(),
        });
    }
    let was_made = bridge_record::delete_record_then_bridge(ctx, name, || {
        run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps)
    })?;
    port::delete_nic_port_records_of_bridge(ctx, name)?;
    Ok(was_made || found.is_some())
}

/// Deletes the record of a bridge that a foreign one has replaced.
///
/// # Errors
/// A conflict if there is no such record.
fn delete_record_of_replaced_bridge(ctx: &Context, name: &IfName) -> Result<bool> {
    if !bridge_record::find(ctx, name)?.is_some_and(|it| it.records_bridge_itself())
        || !bridge_record::delete(ctx, name)?
    {
        return Err(Error::conflict("it is not netpipe's, so it stays")
            .with_hint(format!("remove it yourself: ip link del {name}")));
    }
    ctx.warn(format!(
        "the bridge `{name}` that is there now is not netpipe's: it stays"
    ));
    Ok(true)
}

fn require_no_tunnel_ports(ctx: &Context, bridge: &IfName) -> Result<()> {
    let tunnels = ctx.registry()?.tunnels()?;
    let port = tunnels
        .iter()
        .find(|one| one.bridge.as_ref() == Some(bridge));
    port.map_or(Ok(()), |port| {
        Err(
            Error::conflict(format!("the tunnel `{}` is its port", port.name)).with_hint(format!(
                "remove that first: netpipe tunnel del {}",
                port.name
            )),
        )
    })
}

/// Refuses a bridge with ports that carry another store's mark, or lead into containers although the
/// caller has found no record of them.
fn reject_unrecorded_container_ports(ctx: &Context, bridge: &LinuxBridge) -> Result<()> {
    let own = format_owner_mark(Some(ctx.store_id()?), "");
    let mut marks = bridge.ports.iter().filter_map(|port| port.alias.as_deref());
    if !marks.any(|alias| alias.starts_with(OWNER_MARK_PREFIX) && !alias.starts_with(&own)) {
        let is_in_use =
            |port: &&netpipe_sys::link::Link| port.peer_elsewhere && links::has_owner_mark(port);
        let Some(port) = bridge.ports.iter().find(is_in_use) else {
            return Ok(());
        };
        return Err(Error::conflict(format!(
            "its port `{}` leads into a container, and has no record",
            netpipe_spec::escape_and_truncate(&port.name)
        ))
        .with_hint("`netpipe check --repair` records it; `netpipe gc --force` removes it"));
    }
    let name = &bridge.link.name;
    Err(
        Error::conflict("attachments of another state directory use it").with_hint(format!(
            "detach them with that --state-dir; to list them: netpipe bridge show {name}"
        )),
    )
}
