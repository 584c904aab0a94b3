//! Plans and lists the tunnels that are ports of an Open vSwitch bridge.
//!
//! A mesh is a tunnel with one port for each peer (remote host). An owner mark is the text by which
//! netpipe recognises the ports and bridges that it created.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{ExistingTunnelPolicy, build_minimal_record, context_with_tunnel_ovs_db, mtu};
use crate::bridge::ovs_port_owner::TUNNEL_OWNER_MARK;
use crate::bridge::{bridge_record, linux_bridge};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::{self, OvsBridge, interface_type_to_tunnel_kind};
use netpipe_lookup::underlay;
use netpipe_plan::link_kind::bridge::disable_accept_ra_step;
use netpipe_plan::link_kind::ovs as plan;
use netpipe_plan::{NetnsSide, OvsStep, Step};
use netpipe_registry::record::auto_bridge_owner_mark;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{
    IfName, LinkKind, LinkSpec, PortVlanMode, PortVlans, TunnelEncapParams, TunnelKind, TunnelSpec,
    VlanId, escape_and_truncate,
};
use netpipe_sys::ovsdb::{self, OvsPortConfig, OvsPortRow};
use netpipe_sys::sysctl;

/// The default TTL of a tunnel, in both Open vSwitch and netpipe.
const DEFAULT_TTL: u8 = 64;

/// The TTL value that means "copy the inner packet's TTL".
const INHERIT_TTL: u8 = 0;

/// The type of service value that means "copy the inner packet's type of service".
const INHERIT_TOS: u8 = 1;

/// The Open vSwitch interface options that are set from the tunnel's record
/// (ovs-vswitchd.conf.db(5), "Tunnel Options").
const MANAGED_INTERFACE_OPTIONS: [&str; 6] =
    ["remote_ip", "local_ip", "key", "dst_port", "ttl", "tos"];

/// A tunnel port as it exists in the Open vSwitch database.
#[derive(Debug)]
pub struct OvsTunnelPort {
    pub name: String,
    pub bridge: String,
    /// The port's access VLAN. `None` for a trunk, or a port without VLAN settings.
    pub vlan: Option<VlanId>,
    pub encap: TunnelEncapParams,
    /// The tunnel's MTU. `None` if the remote endpoint is not an address that the host can route
    /// to.
    pub mtu: Option<u32>,
    /// Whether the port has netpipe's tunnel owner mark.
    pub owned: bool,
    /// The error that Open vSwitch reports for the port's interface, if any.
    pub error: Option<String>,
}

/// Lists the tunnel ports in the Open vSwitch database that have the name of one of the record's
/// links.
pub(super) fn list_ports_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Vec<OvsTunnelPort>> {
    let mut ports = list(&context_with_tunnel_ovs_db(ctx, record))?;
    ports.retain(|port| record.has_link(&port.name));
    Ok(ports)
}

/// Plans creating or updating the tunnel's Open vSwitch ports, as
/// `plan::tunnel::converge_all_links_steps` does for kernel links.
pub(super) fn plan_create_or_update_ports(
    ctx: &Context,
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    existing_policy: ExistingTunnelPolicy,
) -> Result<Vec<Step>> {
    let Some(name) = &record.bridge else {
        return Ok(Vec::new());
    };
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    let bridge = resolve_ovs_bridge_by_name(ctx, name)?;

    let mut steps = plan_missing_bridge(ctx, &bridge)?;
    steps.extend(plan_finishing_auto_bridge(ctx, &bridge)?);

    // Look up the existing port of each link.
    let respects_existing = existing_policy == ExistingTunnelPolicy::Respect;
    let tunnel_links = record.per_link_records();
    let mut client = ctx.connect_ovsdb()?;
    let mut existing_ports = Vec::new();
    for link in &tunnel_links {
        let existing_port = ovsdb::find_port_and_bridge(&mut client, link.name.as_str())?;
        existing_ports.push(if respects_existing {
            existing_port
        } else {
            None
        });
    }

    // A new port copies the VLANs of the tunnel's existing ports, because the record may not list
    // them all.
    let sibling_vlan = existing_ports
        .iter()
        .flatten()
        .find_map(|(_, port_row)| port_row.access_or_trunk_vlan());

    // Add each missing port, and update each existing port that differs.
    for (link, existing_port) in tunnel_links.iter().zip(existing_ports) {
        let db = bridge.db.clone();
        let mut port = build_port_config(link, name);
        // If the tunnel has one port per peer, mark the ports `protected`. Such ports do not
        // forward to each other, which prevents loops.
        port.protected = record.is_mesh();

        let Some((existing_bridge, port_row)) = existing_port else {
            let same_named_link = links::find(&mut ctx.open_host_netlink()?, &link.name)?;
            if respects_existing && let Some(foreign_link) = same_named_link {
                return Err(underlay::foreign_link_error(&foreign_link));
            }
            port.vlan = desired_port_vlan(old_record, record, sibling_vlan.clone());
            steps.push(Step::Ovs(OvsStep::AddPort { db, port }));
            continue;
        };
        if existing_bridge != name.as_str() || port_row.owner_mark() != Some(TUNNEL_OWNER_MARK) {
            return Err(port_name_in_use_error(&existing_bridge, &port_row));
        }

        port.vlan = desired_port_vlan(old_record, record, port_row.access_or_trunk_vlan());
        // Keep an existing `protected` flag, unless netpipe set it because the old tunnel had one
        // port per peer.
        if port_row.protected && !old_record.is_mesh() {
            port.protected = true;
        }
        keep_existing_options(&mut port, &port_row, link.encap.kind);
        let before = Box::new(with_current_settings(&port, &port_row));
        let port = Box::new(port);
        if port != before {
            steps.push(Step::Ovs(OvsStep::SetPort { db, port, before }));
        }
    }
    Ok(steps)
}

/// Plans creating the bridge if the database does not have it.
fn plan_missing_bridge(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    if bridge.row.is_some() {
        return Ok(Vec::new());
    }

    let store = Some(ctx.store_id()?);
    let mac = linux_bridge::default_mac(ctx, &bridge.name);
    let accept_ra = linux_bridge::read_default_accept_ra();
    Ok(plan::create_bridge_steps(
        bridge,
        store,
        mac,
        None,
        accept_ra.as_deref(),
    ))
}

/// Copies into `port` the existing interface options that netpipe does not manage. Also copies the
/// managed options if they describe the same encapsulation as `port`, because one value can be
/// written in several ways.
fn keep_existing_options(port: &mut OvsPortConfig, port_row: &OvsPortRow, kind: TunnelKind) {
    let interface = port_row.first_interface().cloned().unwrap_or_default();
    let has_same_encap =
        parse_encap_options(kind, &interface.options) == parse_encap_options(kind, &port.options);

    for (key, value) in interface.options {
        if has_same_encap || !MANAGED_INTERFACE_OPTIONS.contains(&key.as_str()) {
            port.options.insert(key, value);
        }
    }
}

/// Returns a copy of `port` with the settings that the database currently has in `port_row`.
fn with_current_settings(port: &OvsPortConfig, port_row: &OvsPortRow) -> OvsPortConfig {
    let interface = port_row.first_interface().cloned().unwrap_or_default();
    OvsPortConfig {
        kind: Some(interface.kind),
        options: interface.options,
        vlan: port_row.access_or_trunk_vlan(),
        protected: port_row.protected,
        ..port.clone()
    }
}

/// Returns the VLAN mode that the port should have when `record` replaces `old_record`. A trunk
/// gets the recorded VLANs, and keeps any unrecorded VLANs of `current_mode`. If neither record has
/// VLANs, returns `current_mode`.
fn desired_port_vlan(
    old_record: &TunnelRecord,
    record: &TunnelRecord,
    current_mode: Option<PortVlanMode>,
) -> Option<PortVlanMode> {
    let current_mode = if old_record.vlan.is_none() {
        current_mode
    } else {
        None
    };
    if record.vlans.is_empty() {
        return match record.vlan {
            Some(vlan) => Some(PortVlanMode::Access(vlan)),
            None if old_record.vlans.is_empty() => current_mode,
            None => None,
        };
    }

    let current_vlans = current_mode
        .as_ref()
        .map(PortVlans::from)
        .unwrap_or_default();
    let unrecorded_vlans = old_record.vlans.reverted_from(current_vlans, None);
    let merged_trunk = record.vlans.applied_to(unrecorded_vlans, None).as_trunk();
    merged_trunk
        .or_else(|| record.vlans.as_trunk())
        .map(PortVlanMode::Trunk)
}

/// Plans disabling `accept_ra` on an automatically created bridge and setting it up, if a killed
/// command left the bridge down.
fn plan_finishing_auto_bridge(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let auto_bridge_mark = auto_bridge_owner_mark(Some(ctx.store_id()?));
    let (Some(bridge_row), Some(link)) = (&bridge.row, &bridge.link) else {
        return Ok(Vec::new());
    };
    if bridge_row.owner_mark() != Some(&auto_bridge_mark) || link.up {
        return Ok(Vec::new());
    }

    let name = &bridge.name;
    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{name}/accept_ra"));
    let mut steps: Vec<_> = disable_accept_ra_step(name, accept_ra.as_deref())
        .into_iter()
        .collect();
    steps.push(Step::new_link_up(NetnsSide::Host, name));
    Ok(steps)
}

/// Fails if the request has options that only kernel tunnels support, or has no remote.
pub(super) fn reject_unsupported_options(spec: &TunnelSpec) -> Result<()> {
    let (problem, hint) = match spec {
        TunnelSpec { remote: None, .. } => ("needs --remote", "specify the other host's address"),
        TunnelSpec { dev: Some(_), .. } => (
            "takes no --dev",
            "the kernel's route to the remote selects it; see `ip route get`",
        ),
        TunnelSpec { mtu: Some(_), .. } => (
            "has no MTU of its own",
            "pass --mtu to `netpipe attach` instead, if the derived MTU is too large",
        ),
        TunnelSpec {
            learning: false, ..
        } => (
            "does not learn MACs, so --no-learning has no effect",
            "omit it",
        ),
        _ => return Ok(()),
    };
    Err(Error::usage(format!("an Open vSwitch tunnel {problem}")).with_hint(hint))
}

pub(super) fn resolve_ovs_bridge_by_name(ctx: &Context, name: &IfName) -> Result<OvsBridge> {
    let mut netlink = ctx.open_host_netlink()?;
    let existing_link = links::find(&mut netlink, name)?;
    let link_spec = LinkSpec {
        kind: Some(LinkKind::Ovs),
        name: name.clone(),
    };

    let bridge = ovs::resolve_link_spec_as_bridge(
        &mut netlink,
        &link_spec,
        existing_link.as_ref(),
        &ctx.ovs_connect_options(),
    )?;
    bridge.ok_or_else(|| {
        Error::conflict(format!("`{name}` is not an Open vSwitch bridge"))
            .with_hint("see `netpipe bridge list`")
    })
}

/// Builds the Open vSwitch port configuration for one link of a tunnel, without VLANs.
fn build_port_config(link: &TunnelRecord, bridge: &IfName) -> OvsPortConfig {
    let encap = &link.encap;
    let kind = match encap.kind {
        TunnelKind::Vxlan => "vxlan",
        TunnelKind::Geneve => "geneve",
        _ if encap.is_over_ipv6() => "ip6gre",
        _ => "gre",
    };

    OvsPortConfig {
        bridge: bridge.clone(),
        name: link.name.clone(),
        kind: Some(kind.into()),
        options: build_interface_options(link),
        vlan: None,
        protected: false,
        mark: TUNNEL_OWNER_MARK.into(),
    }
}

/// Builds the interface options for one link of a tunnel. Omits those that have their default
/// values.
fn build_interface_options(link: &TunnelRecord) -> BTreeMap<String, String> {
    let encap = &link.encap;
    let format_or_inherit = |number: u8, inherit_value: u8| {
        if number == inherit_value {
            "inherit".to_owned()
        } else {
            number.to_string()
        }
    };
    let mut options = BTreeMap::new();
    let mut set_option = |key: &str, value: String| {
        options.insert(key.to_owned(), value);
    };

    if let Some(remote) = encap.remote {
        set_option("remote_ip", remote.to_string());
    }
    if let Some(local) = encap.local
        && link.chosen_local.is_none()
    {
        set_option("local_ip", local.to_string());
    }
    if let Some(id) = encap.id {
        set_option("key", id.to_string());
    }
    if let Some(port) = encap.port
        && encap.port != encap.kind.default_udp_port()
    {
        set_option("dst_port", port.to_string());
    }
    if encap.ttl != DEFAULT_TTL {
        set_option("ttl", format_or_inherit(encap.ttl, INHERIT_TTL));
    }
    if encap.tos != 0 {
        set_option("tos", format_or_inherit(encap.tos, INHERIT_TOS));
    }
    // Enable checksums for UDP over IPv6, because Linux drops such packets if they have none.
    if encap.is_over_ipv6() && !encap.kind.is_gre() {
        set_option("csum", "true".into());
    }
    options
}

fn port_name_in_use_error(bridge: &str, port_row: &OvsPortRow) -> Error {
    let name = escape_and_truncate(&port_row.name);
    let error = Error::conflict(format!(
        "`{name}` is a port of the Open vSwitch bridge `{}`, and not this tunnel",
        escape_and_truncate(bridge)
    ));
    if port_row.owner_mark() == Some(TUNNEL_OWNER_MARK) {
        error.with_hint(format!("remove it first: netpipe tunnel del {name}"))
    } else {
        error.with_hint("specify another name")
    }
}

pub(super) fn plan_port_deletion(ctx: &Context, link: &TunnelRecord) -> Step {
    Step::Ovs(OvsStep::DelPort {
        db: context_with_tunnel_ovs_db(ctx, link).ovsdb_address(),
        name: link.name.clone(),
        mark: TUNNEL_OWNER_MARK.into(),
    })
}

/// Plans removing a tunnel's ports, and also its bridge if that was created automatically and is
/// unused.
pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    if !ctx.has_ovs() {
        ctx.warn(format!(
            "Open vSwitch is not running, so only the record of `{}` is removed",
            record.name
        ));
        return Ok(Vec::new());
    }

    let mut steps = Vec::from_iter(
        record
            .per_link_records()
            .iter()
            .map(|link| plan_port_deletion(ctx, link)),
    );

    if let Some(bridge) = &record.bridge
        && !ctx.registry()?.link_is_used(bridge)?
    {
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db: ctx.ovsdb_address(),
            name: bridge.clone(),
            mark: auto_bridge_owner_mark(Some(ctx.store_id()?)),
            only_unused: true,
        }));
    }
    Ok(steps)
}

/// Fails if `name` is an Open vSwitch port without netpipe's tunnel owner mark.
pub(super) fn reject_foreign_port(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.has_ovs()
        && let Some((_, port)) =
            ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?
        && port.owner_mark() != Some(TUNNEL_OWNER_MARK)
    {
        return Err(
            Error::conflict("it is not managed by netpipe, so it was not removed")
                .with_hint(format!("remove it yourself: ovs-vsctl del-port {name}")),
        );
    }
    Ok(())
}

/// Returns synthesised records for Open vSwitch tunnels that have netpipe's owner mark but no
/// record. Releases up to 0.4.0 created such tunnels.
pub fn list_unrecorded(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let recorded = ctx.registry()?.tunnels()?;
    let mut records = Vec::new();
    for mut port in list(ctx)? {
        let is_unrecorded = port.owned
            && !recorded
                .iter()
                .flat_map(TunnelRecord::current_and_replaced)
                .any(|record| record.has_link(&port.name));
        if !is_unrecorded {
            continue;
        }
        let Ok(name) = port.name.parse() else {
            continue;
        };

        port.encap.learning = port.encap.kind == TunnelKind::Vxlan;
        let mut record = TunnelRecord {
            ovs: true,
            ovs_db: ctx.ovs_db.clone(),
            bridge: port.bridge.parse().ok(),
            vlan: port.vlan,
            mtu: port.mtu.unwrap_or(u16::MAX.into()),
            // Releases up to 0.4.0 stored the topology in a bridge record named after the tunnel.
            topology: bridge_record::find(ctx, &name)?
                .and_then(|stored_bridge| stored_bridge.topology),
            ..build_minimal_record(ctx, &name, port.encap)?
        };

        if record.encap.local.is_none() {
            let path = mtu::find_lowest_mtu_path(&mut ctx.open_host_netlink()?, &record);
            record.chosen_local = path.and_then(|path| path.local);
            record.encap.local = record.chosen_local;
        }
        records.push(record);
    }
    Ok(records)
}

/// Stores a record for the tunnel if [`list_unrecorded`] reports it.
pub fn adopt_if_unrecorded(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.registry()?.tunnel(name)?.is_none()
        && let Some(record) = super::find(ctx, name)?
    {
        ctx.registry()?.insert_record(&record)?;
        bridge_record::delete(ctx, name)?;
    }
    Ok(())
}

/// Lists the tunnel ports of all Open vSwitch bridges, whoever created them. Empty if the host has
/// no Open vSwitch.
pub fn list(ctx: &Context) -> Result<Vec<OvsTunnelPort>> {
    if !ctx.has_ovs() {
        return Ok(Vec::new());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let mut ports = Vec::new();
    for bridge in ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)? {
        for port in bridge.ports_except_local() {
            let Some(interface) = port
                .first_interface()
                .filter(|interface| interface.is_tunnel())
            else {
                continue;
            };
            let Some(kind) = interface_type_to_tunnel_kind(&interface.kind) else {
                continue;
            };

            ports.push(OvsTunnelPort {
                name: port.name.clone(),
                bridge: bridge.name.clone(),
                vlan: port
                    .access_or_trunk_vlan()
                    .and_then(|vlan| vlan.access_vlan()),
                encap: parse_encap_options(kind, &interface.options),
                mtu: ovs::compute_tunnel_mtu(&mut netlink, interface),
                owned: port.owner_mark() == Some(TUNNEL_OWNER_MARK),
                error: interface.error.clone(),
            });
        }
    }
    Ok(ports)
}

fn parse_encap_options(kind: TunnelKind, options: &BTreeMap<String, String>) -> TunnelEncapParams {
    let parse_ip = |key: &str| options.get(key)?.parse::<IpAddr>().ok();
    let parse_number =
        |key: &str, inherit_value: u8, default: u8| match options.get(key).map(String::as_str) {
            Some("inherit") => inherit_value,
            Some(text) => text.parse().unwrap_or(default),
            None => default,
        };

    TunnelEncapParams {
        kind,
        local: parse_ip("local_ip"),
        remote: parse_ip("remote_ip"),
        id: options.get("key").and_then(|key| key.parse().ok()),
        ttl: parse_number("ttl", INHERIT_TTL, DEFAULT_TTL),
        tos: parse_number("tos", INHERIT_TOS, 0),
        port: options
            .get("dst_port")
            .and_then(|port| port.parse().ok())
            .or(kind.default_udp_port()),
        learning: true,
    }
}
