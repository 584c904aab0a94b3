//! The Open vSwitch side of `netpipe bridge add` and `netpipe bridge del`.
//!
//! Such a bridge lives in two places: its settings and ports are rows in the database, and its
//! addresses are on a kernel link of the same name. netpipe changes only bridges with its owner
//! mark in `external_ids`. The mark also tells whether the bridge is *automatic*, and exists only
//! while containers or tunnels use it, or *permanent*, as `bridge add` makes it.
//!
//! The *local* port is the bridge's own kernel link. A *system* port is an ordinary kernel link,
//! which outlives the bridge. A port of another type, such as a tunnel, is deleted together with
//! it.

use std::collections::{HashMap, HashSet};

use super::linux_bridge::{self, global_addresses_of_link};
use super::{
    DesiredBridgeConfig, already_enslaved_error, bridge_record, plan_addresses_and_link_up,
    reject_differing_options,
};
use crate::ovs_port_owner::{OvsPortOwner, PORT_OWNER_MARK, TUNNEL_OWNER_MARK, is_netpipe_bridge};
use crate::port_state;
use netpipe_base::{Error, Result, ResultExt as _, ShellCommand, command};
use netpipe_context::undo::run_steps_or_roll_back;
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::{choose_datapath_type, is_openvswitch_or_tun_link};
use netpipe_plan::link_kind::bridge as plan;
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::record::{
    AttachmentRecord, PERMANENT_BRIDGE_OWNER_MARK, auto_bridge_owner_mark,
};
use netpipe_spec::{IfName, OvsDatapath, escape_and_truncate, name_starts_with_ovs};
use netpipe_sys::addr::{self, InterfaceAddress};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsBridgeRow, OvsdbClient};
use netpipe_sys::sysctl;

#[derive(Debug)]
pub struct OvsBridgeState {
    pub bridge: OvsBridgeRow,
    /// The bridge's internal interface, or `None` if the kernel does not have it.
    pub link: Option<Link>,
    pub addresses: Vec<InterfaceAddress>,
    /// For each port except the bridge's local port: which tool added it, and whether its kernel
    /// link is missing.
    pub owners: Vec<(OvsPortOwner, bool)>,
}

/// Looks up an Open vSwitch bridge. Fails if there is none, but a kernel link has the name.
pub fn find(ctx: &Context, name: &IfName) -> Result<Option<OvsBridgeState>> {
    let ovs_state = list(ctx)?.into_iter().find(|candidate| candidate.bridge.name == name.as_str());
    if ovs_state.is_some() {
        return Ok(ovs_state);
    }

    match links::find(&mut ctx.open_host_netlink()?, name)? {
        None => Ok(None),
        Some(link) => {
            Err(linux_bridge::wrong_link_kind_error(name, &link, "an Open vSwitch bridge")
                .with_hint("see `netpipe bridge list`"))
        }
    }
}

/// Lists all Open vSwitch bridges, whoever created them.
pub fn list(ctx: &Context) -> Result<Vec<OvsBridgeState>> {
    let bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
    let mut netlink = ctx.open_host_netlink()?;
    let error_message = || "cannot list bridges".to_owned();
    let kernel_links = link::list(&mut netlink).or_fail_with(error_message)?;
    let all_addresses = addr::list(&mut netlink).or_fail_with(error_message)?;
    let links_by_name: HashMap<&str, &Link> =
        kernel_links.iter().map(|link| (link.name.as_str(), link)).collect();

    let states = bridges.into_iter().map(|bridge| {
        let link = links_by_name.get(bridge.name.as_str()).copied();
        let owners = bridge.ports_except_local().map(|port| {
            // A system port's row can outlive its link, for example after a container's veth has
            // gone.
            let is_link_missing = port.has_only_host_link_interfaces()
                && !links_by_name.contains_key(port.name.as_str());
            (OvsPortOwner::from_port(port), is_link_missing)
        });
        OvsBridgeState {
            owners: owners.collect(),
            addresses: link
                .map_or_default(|link| global_addresses_of_link(&all_addresses, link.index)),
            link: link.cloned(),
            bridge,
        }
    });
    Ok(states.collect())
}

/// Returns whether Open vSwitch has a bridge with this name. The database decides, because a host
/// link with the name may be something else. Unlike `find`, this accepts a host without Open
/// vSwitch, and a link of another kind.
pub fn exists(ctx: &Context, name: &IfName) -> Result<bool> {
    if !ctx.has_ovs() {
        return Ok(false);
    }

    let link = links::find(&mut ctx.open_host_netlink()?, name)?;
    // Most links can be ruled out without querying the database, which may hang.
    if link.is_some_and(|link| !is_openvswitch_or_tun_link(&link)) {
        return Ok(false);
    }

    let query_result = ovsdb::query_bridge_and_datapaths(&mut ctx.connect_ovsdb()?, name.as_str())?;
    Ok(query_result.bridge.is_some())
}

/// Fails with the hint `remedy` if `name` is a bridge of Open vSwitch.
pub(super) fn reject_ovs_bridge(ctx: &Context, name: &IfName, remedy: &str) -> Result<()> {
    // Without an answer, the caller's own error stands.
    if !exists(ctx, name).unwrap_or(false) {
        return Ok(());
    }
    Err(Error::conflict(format!("`{name}` is an Open vSwitch bridge, not a Linux bridge"))
        .with_hint(remedy))
}

/// Works like `exists`, but also covers a bridge that has yet to be created: if no link has the
/// name, a name that starts with `ovs` means Open vSwitch.
pub fn name_refers_to_ovs(ctx: &Context, name: &IfName) -> Result<bool> {
    match links::find(&mut ctx.open_host_netlink()?, name)? {
        Some(_) => exists(ctx, name),
        None => Ok(name_starts_with_ovs(name)),
    }
}

/// Plans creating an Open vSwitch bridge, or adding what the `existing` one lacks.
///
/// An existing bridge is accepted if it is netpipe's and matches the request.
pub(crate) fn plan_add(
    ctx: &Context,
    existing: Option<&OvsBridgeState>,
    desired: &DesiredBridgeConfig,
) -> Result<Vec<Step>> {
    let mut client = ctx.connect_ovsdb()?;
    let name = &desired.name;
    let bridge_step = plan_create_or_make_permanent(ctx, &mut client, existing, desired)?;
    let mut steps = Vec::from_iter(bridge_step.map(Step::Ovs));

    // Make the bridge ignore IPv6 router advertisements, so that a container cannot pose as the
    // host's router. A new link starts with the host's default for `accept_ra`.
    let accept_ra = match existing {
        None => linux_bridge::read_default_accept_ra(),
        Some(_) => sysctl::get(&format!("net/ipv6/conf/{name}/accept_ra")),
    };
    steps.extend(plan::disable_accept_ra_step(name, accept_ra.as_deref()));

    let current_addresses = existing.map_or(&[][..], |ovs_state| &ovs_state.addresses);
    let link = existing.and_then(|ovs_state| ovs_state.link.as_ref());
    steps.extend(plan_addresses_and_link_up(
        desired,
        current_addresses,
        link.is_some_and(|link| link.up),
    ));

    let mut netlink = ctx.open_host_netlink()?;
    for port in &desired.ports {
        if let Some(link) = links::find(&mut netlink, port)? {
            steps.extend(port_state::plan_port_up(port, &link));
        }
        if is_port_of_bridge(&mut client, name, port)? {
            continue;
        }
        if links::require_link(&mut netlink, port)?.master.is_some() {
            return Err(already_enslaved_error(ctx, port));
        }
        // The link becomes a plain system port: it has no type, no VLAN settings and no isolation.
        let port_config = ovsdb::OvsPortConfig {
            bridge: name.clone(),
            name: port.clone(),
            kind: None,
            options: [].into(),
            vlan: ovsdb::OvsPortVlans::All,
            protected: false,
            mark: PORT_OWNER_MARK.into(),
        };
        let db = ctx.ovsdb_address();
        steps.push(Step::Ovs(OvsStep::AddPort { db, port: port_config }));
    }
    Ok(steps)
}

/// Plans creating the bridge, or making an automatic bridge permanent. Returns `None` if the bridge
/// is already permanent.
fn plan_create_or_make_permanent(
    ctx: &Context,
    client: &mut OvsdbClient,
    existing: Option<&OvsBridgeState>,
    desired: &DesiredBridgeConfig,
) -> Result<Option<OvsStep>> {
    let db = ctx.ovsdb_address();
    let name = desired.name.clone();
    // An existing bridge of netpipe's that is not permanent yet just needs the permanent mark.
    if let Some(ovs_state) = existing {
        check_matches_request(ovs_state, desired)?;
        let current_mark = ovs_state.bridge.owner_mark().unwrap_or_default();
        if current_mark == PERMANENT_BRIDGE_OWNER_MARK {
            return Ok(None);
        }
        return Ok(Some(OvsStep::MarkBridge {
            db,
            name,
            mark: PERMANENT_BRIDGE_OWNER_MARK.into(),
            before: current_mark.to_owned(),
        }));
    }

    // The bridge is missing. Ask the database which datapaths there are to choose from.
    let query_result = ovsdb::query_bridge_and_datapaths(client, name.as_str())?;
    let mac = desired.mac;
    let bridge = ovsdb::OvsBridgeConfig {
        datapath_type: choose_datapath_type(&query_result, desired.datapath)?,
        mac: mac.unwrap_or_else(|| linux_bridge::default_mac(ctx, &name)),
        mtu: desired.mtu,
        stp: desired.stp,
        mark: PERMANENT_BRIDGE_OWNER_MARK.into(),
        name,
    };
    Ok(Some(OvsStep::AddBridge { db, bridge }))
}

/// Returns whether the link `port` already is a port of the bridge `bridge_name`.
///
/// # Errors
/// Returns a conflict if the link is a port of another Open vSwitch bridge.
fn is_port_of_bridge(
    client: &mut OvsdbClient,
    bridge_name: &IfName,
    port: &IfName,
) -> Result<bool> {
    let Some((current_bridge, _port_row)) = ovsdb::find_port_and_bridge(client, port.as_str())?
    else {
        return Ok(false);
    };
    if current_bridge == bridge_name.as_str() {
        return Ok(true);
    }

    Err(Error::conflict(format!(
        "`{port}` is already a port of the Open vSwitch bridge `{}`",
        escape_and_truncate(&current_bridge)
    ))
    .with_hint(format!(
        "remove it from the bridge first: {}",
        command!("ovs-vsctl del-port", port)
    )))
}

fn check_matches_request(existing: &OvsBridgeState, desired: &DesiredBridgeConfig) -> Result<()> {
    let name = &desired.name;
    if !is_netpipe_bridge(&existing.bridge) {
        return Err(Error::conflict(format!(
            "Open vSwitch bridge `{name}` already exists, and is not managed by netpipe"
        ))
        .with_hint("attach to it as it is, or specify another name"));
    }

    // Compare just the options that the request names. The MTU and the MAC are read from the kernel
    // link, if there is one.
    let mut differences = Vec::new();
    let link = existing.link.as_ref();
    if let (Some(mtu), Some(link)) = (desired.mtu, link)
        && mtu != link.mtu
    {
        differences.push(format!("its MTU is {}, not {mtu}", link.mtu));
    }
    if let Some(mac) = desired.mac
        && link.is_some_and(|link| link.mac != Some(mac))
    {
        differences.push(format!("its MAC is not {mac}"));
    }
    if desired.stp && !existing.bridge.stp {
        differences.push("it is not running the spanning tree protocol".into());
    }

    // The datapath (in the kernel, or in userspace with `netdev`) cannot be changed in place, so it
    // gets an error of its own.
    let wants_userspace_datapath = desired.datapath == Some(OvsDatapath::Netdev);
    if desired.datapath.is_some()
        && wants_userspace_datapath != existing.bridge.has_userspace_datapath()
    {
        return Err(Error::conflict("it exists, and its datapath is of another type").with_hint(
            format!(
                "the datapath of a bridge cannot be changed; remove the bridge first: {}",
                command!("netpipe bridge del", name)
            ),
        ));
    }

    reject_differing_options(&differences)
}

/// Removes an Open vSwitch bridge, and returns whether it or its recorded options existed. The
/// caller holds the bridge's lock and has checked that no attachment uses the bridge.
pub fn delete(ctx: &Context, name: &IfName) -> Result<bool> {
    // If the bridge has been deleted by hand, just its record remains to be removed.
    let Some(ovs_state) = find(ctx, name)? else {
        return bridge_record::delete(ctx, name);
    };
    let step = Step::Ovs(OvsStep::DelBridge {
        db: ctx.ovsdb_address(),
        name: name.clone(),
        mark: ovs_state.bridge.owner_mark().unwrap_or_default().to_owned(),
        // The remaining ports are system ports, which do not keep the bridge from being deleted.
        only_unused: false,
    });
    if !is_netpipe_bridge(&ovs_state.bridge) {
        return Err(foreign_bridge_error(ctx, step, &command!("ovs-vsctl del-br", name)));
    }

    // `owners` has one entry for each port of `ports_except_local`, in the same order.
    let ports = ovs_state.bridge.ports_except_local();
    for (port, (owner, _is_link_missing)) in ports.zip(&ovs_state.owners) {
        reject_port_preventing_bridge_deletion(port, owner)?;
    }

    let mut steps = super::host_paths::guard_steps(ctx, vec![step])?;
    let ports = ovs_state.bridge.ports_except_local();
    let leaving = Vec::from_iter(ports.filter_map(|port| port.name.parse().ok()));
    steps.extend(port_state::plan_ports_down(ctx, name, &leaving)?);
    let remove = || run_steps_or_roll_back(ctx, &mut ctx.open_host_netlink()?, &steps);
    bridge_record::delete_record_then_bridge(ctx, name, remove)?;
    Ok(true)
}

/// Builds the refusal to remove another program's bridge. It offers `command`, which does `removal`, only if the host
/// can do without the bridge.
pub(super) fn foreign_bridge_error(ctx: &Context, removal: Step, command: &ShellCommand) -> Error {
    let hint = match super::host_paths::reject_steps_that_cut_host_off(ctx, &[removal]) {
        Ok(()) => format!("remove it yourself: {command}"),
        Err(error) => format!("keep it: {error}"),
    };
    Error::conflict("it is not managed by netpipe, so it was not removed").with_hint(hint)
}

/// Fails if the port is an attachment's, or would be deleted together with its bridge.
fn reject_port_preventing_bridge_deletion(
    port: &ovsdb::OvsPortRow,
    owner: &OvsPortOwner,
) -> Result<()> {
    let port_name = escape_and_truncate(&port.name);
    // The caller has found no attachment in this netpipe's records, so an attachment's port is
    // taken to belong to a netpipe that runs with another `--state-dir`.
    if matches!(owner, OvsPortOwner::Attachment(..)) {
        return Err(Error::conflict(format!(
            "attachments of another state directory use it: port `{port_name}` is {owner}"
        ))
        .with_hint("detach them with that --state-dir"));
    }
    // A system port, such as a NIC, outlives the bridge.
    if port.has_only_host_link_interfaces() {
        return Ok(());
    }

    let kind = port.first_interface().map_or("", |interface| &interface.kind);
    let hint = if port.owner_mark() == Some(TUNNEL_OWNER_MARK) {
        format!("remove it from the bridge first: {}", command!("netpipe tunnel del", port.name))
    } else {
        format!("remove it from the bridge first: {}", command!("ovs-vsctl del-port", port.name))
    };
    Err(Error::conflict(format!(
        "its port `{port_name}`, of type {kind}, would be deleted with it"
    ))
    .with_hint(hint))
}

pub fn list_all_kernel_link_names(netlink: &mut NetlinkSocket) -> Result<HashSet<String>> {
    let links = links::list(netlink)?;
    Ok(links.into_iter().map(|link| link.name).collect())
}

/// A snapshot of the bridges in the Open vSwitch databases that a set of attachments uses.
#[derive(Debug, Default)]
pub struct AttachmentOvsBridgesSnapshot {
    bridges: Vec<OvsBridgeRow>,
}

impl AttachmentOvsBridgesSnapshot {
    pub fn read(ctx: &Context, records: &[AttachmentRecord]) -> Result<Self> {
        let mut databases: Vec<_> =
            records.iter().filter_map(|record| record.ovs_db.as_ref()).collect();
        databases.sort_unstable();
        databases.dedup();

        let mut bridges = Vec::new();
        for db in databases {
            let mut client = OvsdbClient::connect(db, &ctx.interrupt)?;
            bridges.extend(ovsdb::list_bridges(&mut client)?);
        }
        Ok(Self { bridges })
    }

    /// Returns whether an attachment's host-side link is a port that has the attachment's owner
    /// mark.
    pub fn has_port(&self, record: &AttachmentRecord) -> bool {
        let mark = record.owner_mark();
        let mut ports = self.bridges.iter().flat_map(OvsBridgeRow::ports_except_local);
        ports.any(|port| {
            record.host_ifname.as_ref().map(IfName::as_str) == Some(&port.name)
                && port.matches_owner_mark(&mark)
        })
    }

    /// Returns whether the attachment's bridge was created automatically, and has no ports except
    /// those of the `removed` attachments.
    pub fn is_unused_auto_bridge(
        &self,
        record: &AttachmentRecord,
        removed: &[AttachmentRecord],
    ) -> bool {
        // The snapshot may still list the ports of the `removed` attachments, so those do not count
        // as use.
        let is_removed_port = |port: &ovsdb::OvsPortRow| {
            let mut host_ends = removed.iter().filter_map(|record| record.host_ifname.as_ref());
            host_ends.any(|end| end.as_str() == port.name)
        };
        let mut matching_bridges =
            self.bridges.iter().filter(|bridge| bridge.name == record.link.as_str());
        matching_bridges.any(|bridge| {
            // An automatic bridge's mark names the store (netpipe's database) that created it,
            // which must be the attachment's.
            bridge.owner_mark() == Some(&auto_bridge_owner_mark(record.store))
                && bridge.ports_except_local().all(is_removed_port)
        })
    }
}
