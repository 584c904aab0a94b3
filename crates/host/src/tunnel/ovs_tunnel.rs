//! Tunnels that are ports of an Open vSwitch bridge.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{build_minimal_record, context_with_tunnel_ovs_db, mtu};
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

/// The default TTL of both Open vSwitch and netpipe's requests.
const DEFAULT_TTL: u8 = 64;

/// The options of an interface that its record decides (ovs-vswitchd.conf.db(5), "Tunnel Options").
const MANAGED_INTERFACE_OPTIONS: [&str; 6] =
    ["remote_ip", "local_ip", "key", "dst_port", "ttl", "tos"];

#[derive(Debug)]
pub struct OvsTunnelPort {
    pub name: String,
    pub bridge: String,
    pub vlan: Option<VlanId>,
    pub encap: TunnelEncapParams,
    /// The tunnel's MTU, if the remote end is routable.
    pub mtu: Option<u32>,
    pub owned: bool,
    pub error: Option<String>,
}

pub(super) fn list_ports_of_tunnel(
    ctx: &Context,
    record: &TunnelRecord,
) -> Result<Vec<OvsTunnelPort>> {
    let mut all = list(&context_with_tunnel_ovs_db(ctx, record))?;
    all.retain(|port| record.has_link(&port.name));
    Ok(all)
}

/// As `plan::tunnel::converge_all_links_steps`. With `anew`, the tunnel's present ports are ignored.
pub(super) fn plan_create_or_update_ports(
    ctx: &Context,
    earlier: &TunnelRecord,
    record: &TunnelRecord,
    anew: bool,
) -> Result<Vec<Step>> {
    let Some(name) = &record.bridge else {
        return Ok(Vec::new());
    };
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    let bridge = resolve_ovs_bridge_by_name(ctx, name)?;
    let mut steps = Vec::new();
    if bridge.found.is_none() {
        let store = Some(ctx.store_id()?);
        let mac = linux_bridge::default_mac(ctx, &bridge.name);
        let accept_ra = linux_bridge::read_default_accept_ra();
        steps.extend(plan::create_bridge_steps(
            &bridge,
            store,
            mac,
            None,
            accept_ra.as_deref(),
        ));
    }
    steps.extend(plan_finishing_auto_bridge(ctx, &bridge)?);
    let mut client = ctx.connect_ovsdb()?;
    let mut all = Vec::new();
    for link in record.per_link_records() {
        all.push((
            ovsdb::find_port_and_bridge(&mut client, link.name.as_str())?.filter(|_| !anew),
            link,
        ));
    }
    // A new port gets the VLANs of the others, which may not all be recorded.
    let of_any = all
        .iter()
        .find_map(|(found, _)| found.as_ref()?.1.access_or_trunk_vlan());
    for (found, link) in all {
        let db = bridge.db.clone();
        let mut port = build_port_config(&link, name);
        let vlan = found
            .as_ref()
            .map_or(of_any.clone(), |(_, it)| it.access_or_trunk_vlan());
        port.vlan = desired_port_vlan(earlier, record, vlan.clone());
        port.protected = record.is_mesh();
        match found {
            Some((of, found))
                if of != name.as_str() || found.owner_mark() != Some(TUNNEL_OWNER_MARK) =>
            {
                return Err(port_name_in_use_error(&of, &found));
            }
            Some((_, found)) => {
                let interface = found.first_interface().cloned().unwrap_or_default();
                // The same value can be written in several ways.
                let is_same = parse_encap_options(link.encap.kind, &interface.options)
                    == parse_encap_options(link.encap.kind, &port.options);
                let stays = |(key, _): &(String, String)| {
                    is_same || !MANAGED_INTERFACE_OPTIONS.contains(&key.as_str())
                };
                port.options
                    .extend(interface.options.clone().into_iter().filter(stays));
                port.protected |= found.protected && !earlier.is_mesh();
                let before = OvsPortConfig {
                    kind: Some(interface.kind),
                    options: interface.options,
                    vlan: vlan.clone(),
                    protected: found.protected,
                    ..port.clone()
                };
                let port = Box::new(port);
                let before = Box::new(before);
                steps.extend((port != before).then_some(Step::Ovs(OvsStep::SetPort {
                    db,
                    port,
                    before,
                })));
            }
            None => match links::find(&mut ctx.open_host_netlink()?, &link.name)?.filter(|_| !anew)
            {
                Some(other) => return Err(underlay::foreign_link_error(&other)),
                None => steps.push(Step::Ovs(OvsStep::AddPort { db, port })),
            },
        }
    }
    Ok(steps)
}

/// The recorded VLANs, with those that the port has `now` from somebody else.
fn desired_port_vlan(
    earlier: &TunnelRecord,
    record: &TunnelRecord,
    now: Option<PortVlanMode>,
) -> Option<PortVlanMode> {
    let now = now.filter(|_| earlier.vlan.is_none());
    if record.vlans.is_empty() {
        return record
            .vlan
            .map(PortVlanMode::Access)
            .or(now.filter(|_| earlier.vlans.is_empty()));
    }
    let others = earlier
        .vlans
        .reverted_from(now.as_ref().map(PortVlans::from).unwrap_or_default(), None);
    let all = record.vlans.applied_to(others, None).as_trunk();
    all.or_else(|| record.vlans.as_trunk())
        .map(PortVlanMode::Trunk)
}

/// The steps that finish an automatic bridge left by a killed command.
fn plan_finishing_auto_bridge(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let auto = auto_bridge_owner_mark(Some(ctx.store_id()?));
    let (Some(found), Some(link)) = (&bridge.found, &bridge.link) else {
        return Ok(Vec::new());
    };
    if found.owner_mark() != Some(&auto) || link.up {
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

/// Refuses options that only kernel tunnels support.
pub(super) fn reject_unsupported_options(spec: &TunnelSpec) -> Result<()> {
    let (what, hint) = match spec {
        TunnelSpec { remote: None, .. } => ("needs --remote", "specify the other host's address"),
        TunnelSpec { dev: Some(_), .. } => (
            "takes no --dev",
            "the kernel's route to the remote decides; see `ip route get`",
        ),
        TunnelSpec { mtu: Some(_), .. } => (
            "has no MTU of its own",
            "pass --mtu to `netpipe attach` instead, if the derived MTU is too large",
        ),
        TunnelSpec {
            learning: false, ..
        } => (
            "does not learn MACs, so --no-learning has no effect",
            "leave it out",
        ),
        _ => return Ok(()),
    };
    Err(Error::usage(format!("a tunnel of Open vSwitch {what}")).with_hint(hint))
}

pub(super) fn resolve_ovs_bridge_by_name(ctx: &Context, name: &IfName) -> Result<OvsBridge> {
    let mut netlink = ctx.open_host_netlink()?;
    let found = links::find(&mut netlink, name)?;
    let link = LinkSpec {
        kind: Some(LinkKind::Ovs),
        name: name.clone(),
    };
    ovs::resolve_link_spec_as_bridge(&mut netlink, &link, found, &ctx.ovs_connect_options())?
        .map_err(|_| {
            Error::conflict(format!("`{name}` is not an Open vSwitch bridge"))
                .with_hint("see `netpipe bridge list`")
        })
}

/// The port of one link, without its VLANs.
fn build_port_config(link: &TunnelRecord, bridge: &IfName) -> OvsPortConfig {
    let encap = &link.encap;
    let inherited = |number: u8, inherit: u8| {
        if number == inherit {
            "inherit".to_owned()
        } else {
            number.to_string()
        }
    };
    let values = [
        encap.remote.map(|ip| ip.to_string()),
        encap
            .local
            .filter(|_| link.chosen_local.is_none())
            .map(|ip| ip.to_string()),
        encap.id.map(|id| id.to_string()),
        encap
            .port
            .filter(|_| encap.port != encap.kind.default_udp_port())
            .map(|port| port.to_string()),
        Some(inherited(encap.ttl, 0)).filter(|_| encap.ttl != DEFAULT_TTL),
        Some(inherited(encap.tos, 1)).filter(|_| encap.tos != 0),
    ];
    let set = |(key, value): (&str, Option<String>)| Some((key.to_owned(), value?));
    // Linux drops UDP over IPv6 without a checksum.
    let checksum = (encap.is_over_ipv6() && !encap.kind.is_gre()).then(|| "true".into());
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
        options: MANAGED_INTERFACE_OPTIONS
            .into_iter()
            .zip(values)
            .chain([("csum", checksum)])
            .filter_map(set)
            .collect(),
        vlan: None,
        protected: false,
        mark: TUNNEL_OWNER_MARK.into(),
    }
}

fn port_name_in_use_error(bridge: &str, found: &OvsPortRow) -> Error {
    let name = escape_and_truncate(&found.name);
    let taken = Error::conflict(format!(
        "`{name}` is a port of the Open vSwitch bridge `{}`, and not this tunnel",
        escape_and_truncate(bridge)
    ));
    if found.owner_mark() == Some(TUNNEL_OWNER_MARK) {
        taken.with_hint(format!("remove it first: netpipe tunnel del {name}"))
    } else {
        taken.with_hint("specify another name")
    }
}

pub(super) fn plan_port_deletion(ctx: &Context, link: &TunnelRecord) -> Step {
    Step::Ovs(OvsStep::DelPort {
        db: context_with_tunnel_ovs_db(ctx, link).ovsdb_address(),
        name: link.name.clone(),
        mark: TUNNEL_OWNER_MARK.into(),
    })
}

/// The steps that remove a tunnel's ports, and its bridge if that is automatic and unused.
pub(super) fn plan_teardown(ctx: &Context, record: &TunnelRecord) -> Result<Vec<Step>> {
    let ctx = &context_with_tunnel_ovs_db(ctx, record);
    if !ctx.has_ovs() {
        ctx.warn(format!(
            "Open vSwitch does not run, so only the record of `{}` is removed",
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

pub(super) fn reject_foreign_port(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.has_ovs()
        && let Some((_, port)) =
            ovsdb::find_port_and_bridge(&mut ctx.connect_ovsdb()?, name.as_str())?
        && port.owner_mark() != Some(TUNNEL_OWNER_MARK)
    {
        return Err(Error::conflict("it is not netpipe's, so it stays")
            .with_hint(format!("remove it yourself: ovs-vsctl del-port {name}")));
    }
    Ok(())
}

/// The tunnels that have only netpipe's mark, as releases up to 0.4.0 made them, as if they were recorded.
pub fn list_unrecorded(ctx: &Context) -> Result<Vec<TunnelRecord>> {
    let recorded = ctx.registry()?.tunnels()?;
    let mut all = Vec::new();
    for mut port in list(ctx)? {
        let is_unrecorded = port.owned
            && !recorded
                .iter()
                .flat_map(TunnelRecord::current_and_replaced)
                .any(|one| one.has_link(&port.name));
        let (true, Ok(name)) = (is_unrecorded, port.name.parse()) else {
            continue;
        };
        port.encap.learning = port.encap.kind == TunnelKind::Vxlan;
        let mut record = TunnelRecord {
            ovs: true,
            ovs_db: ctx.ovs_db.clone(),
            bridge: port.bridge.parse().ok(),
            vlan: port.vlan,
            mtu: port.mtu.unwrap_or(u16::MAX.into()),
            // Those releases noted it in a bridge record with the tunnel's name.
            topology: bridge_record::find(ctx, &name)?.and_then(|note| note.topology),
            ..build_minimal_record(ctx, &name, port.encap)?
        };
        if record.encap.local.is_none() {
            let path = mtu::find_lowest_mtu_path(&mut ctx.open_host_netlink()?, &record);
            record.chosen_local = path.and_then(|path| path.local);
            record.encap.local = record.chosen_local;
        }
        all.push(record);
    }
    Ok(all)
}

/// Records the tunnel if it is one of [`list_unrecorded`].
pub fn adopt_if_unrecorded(ctx: &Context, name: &IfName) -> Result<()> {
    if ctx.registry()?.tunnel(name)?.is_none()
        && let Some(record) = super::find(ctx, name)?
    {
        ctx.registry()?.insert_record(&record)?;
        bridge_record::delete(ctx, name)?;
    }
    Ok(())
}

pub fn list(ctx: &Context) -> Result<Vec<OvsTunnelPort>> {
    if !ctx.has_ovs() {
        return Ok(Vec::new());
    }
    let mut netlink = ctx.open_host_netlink()?;
    let mut all = Vec::new();
    for bridge in ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)? {
        for port in bridge.ports_except_local() {
            let Some(interface) = port.first_interface().filter(|one| one.is_tunnel()) else {
                continue;
            };
            let Some(kind) = interface_type_to_tunnel_kind(&interface.kind) else {
                continue;
            };
            all.push(OvsTunnelPort {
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
    Ok(all)
}

fn parse_encap_options(kind: TunnelKind, options: &BTreeMap<String, String>) -> TunnelEncapParams {
    let ip = |key: &str| options.get(key)?.parse::<IpAddr>().ok();
    let number = |key: &str, inherit: u8, usual: u8| match options.get(key).map(String::as_str) {
        Some("inherit") => inherit,
        Some(text) => text.parse().unwrap_or(usual),
        None => usual,
    };
    TunnelEncapParams {
        kind,
        local: ip("local_ip"),
        remote: ip("remote_ip"),
        id: options.get("key").and_then(|key| key.parse().ok()),
        ttl: number("ttl", 0, DEFAULT_TTL),
        tos: number("tos", 1, 0),
        port: options
            .get("dst_port")
            .and_then(|port| port.parse().ok())
            .or(kind.default_udp_port()),
        learning: true,
    }
}
