//! Tunnels that are ports of an Open vSwitch bridge. They have no record, because its database
//! keeps them across a reboot; a mark identifies them as netpipe's.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::port_mtu;
use crate::bridge::ovs_owner::OWN_TUNNEL;
use crate::bridge::{host_bridge, owner};
use netpipe_base::{Error, Result};
use netpipe_context::messages::{planned, while_doing};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_plan::kind::bridge::ignore_ra;
use netpipe_plan::kind::ovs as plan;
use netpipe_plan::{OvsStep, Side, Step};
use netpipe_registry::record::auto_bridge;
use netpipe_resolve::ovs::{self, OvsBridge, TUNNEL_TAG, tunnel_kind};
use netpipe_resolve::underlay::{self, Underlay};
use netpipe_spec::{
    Encap, IfName, LinkKind, LinkSpec, PortVlan, TunnelKind, TunnelSpec, VlanId, shown,
};
use netpipe_sys::ovsdb::{self, NewPort, Port};
use netpipe_sys::sysctl;

/// The default TTL of both Open vSwitch and netpipe's requests.
const USUAL_TTL: u8 = 64;

#[derive(Debug)]
pub struct Added {
    pub mtu: u32,
    pub made: bool,
}

#[derive(Debug)]
pub struct TunnelPort {
    pub name: String,
    pub bridge: String,
    pub vlan: Option<VlanId>,
    pub encap: Encap,
    /// The tunnel's MTU, if the remote end is routable.
    pub mtu: Option<u32>,
    pub owned: bool,
    pub error: Option<String>,
}

pub fn add(ctx: &Context, spec: &TunnelSpec) -> Result<Added> {
    let added = while_doing(&format!("cannot add tunnel `{}`", spec.name), || {
        let _lock = ctx.lock_tunnel(&spec.name)?;
        let bridge = spec.bridge.as_ref();
        let _bridge = bridge.map(|name| ctx.lock_bridge(name)).transpose()?;
        let (steps, mtu) = steps(ctx, spec)?;
        let made = !steps.is_empty();
        owner::made_for(ctx, &spec.name, made, || {
            run_or_undo(ctx, &mut ctx.host_netlink()?, &steps)
        })?;
        Ok(Added { mtu, made })
    })?;
    if let Some(bridge) = &spec.bridge {
        port_mtu::fit(ctx, bridge, spec.vlan, added.mtu);
    }
    crate::firewall::warn(ctx, |survey| {
        survey.tunnel(spec.name.as_str(), &spec.encap(spec.local), &[])
    });
    Ok(added)
}

pub fn dry_run(ctx: &Context, spec: &TunnelSpec) -> Result<Vec<String>> {
    let doing = format!("cannot add tunnel `{}`", spec.name);
    planned(&doing, || Ok(steps(ctx, spec)?.0))
}

fn steps(ctx: &Context, spec: &TunnelSpec) -> Result<(Vec<Step>, u32)> {
    check(spec)?;
    let mut netlink = ctx.host_netlink()?;
    let below = underlay::find(&mut netlink, spec)?;
    let mtu = spec.encap(below.local).mtu_over(below.mtu);
    let mtu = mtu.saturating_sub(TUNNEL_TAG);
    let bridge = bridge(ctx, spec)?;
    let port = port(spec, &bridge.name);
    let mut client = ctx.switch()?;
    if let Some((of, found)) = ovsdb::port_of(&mut client, spec.name.as_str())? {
        return match is_same(&port, &of, &found) {
            true => Ok((Vec::new(), mtu)),
            false => Err(taken(&of, &found)),
        };
    }
    if let Some(link) = links::find(&mut netlink, &spec.name)? {
        return Err(underlay::foreign(&link));
    }
    if ctx.registry()?.tunnel(&spec.name)?.is_some() {
        return Err(Error::conflict("another tunnel of that name is recorded")
            .hint("see `netpipe tunnel list`"));
    }
    warn_of_wider_ports(ctx, &bridge, &below, mtu)?;
    let db = bridge.db.clone();
    let mut steps = Vec::new();
    if bridge.found.is_none() {
        let store = Some(ctx.store_id()?);
        let mac = host_bridge::own_mac(ctx, &bridge.name);
        let accept_ra = host_bridge::accept_ra();
        steps.extend(plan::make(&bridge, store, mac, None, accept_ra.as_deref()));
    }
    steps.extend(unfinished(ctx, &bridge)?);
    steps.push(Step::Ovs(OvsStep::AddPort { db, port }));
    Ok((steps, mtu))
}

/// The steps that finish an automatic bridge left by a killed command.
fn unfinished(ctx: &Context, bridge: &OvsBridge) -> Result<Vec<Step>> {
    let auto = auto_bridge(Some(ctx.store_id()?));
    let (Some(found), Some(link)) = (&bridge.found, &bridge.link) else {
        return Ok(Vec::new());
    };
    if found.mark() != Some(&auto) || link.up {
        return Ok(Vec::new());
    }
    let name = &bridge.name;
    let accept_ra = sysctl::get(&format!("net/ipv6/conf/{name}/accept_ra"));
    let mut steps: Vec<_> = ignore_ra(name, accept_ra.as_deref()).into_iter().collect();
    steps.push(Step::up(Side::Host, name));
    Ok(steps)
}

/// Refuses options that only kernel tunnels support.
fn check(spec: &TunnelSpec) -> Result<()> {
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
    Err(Error::usage(format!("a tunnel of Open vSwitch {what}")).hint(hint))
}

fn bridge(ctx: &Context, spec: &TunnelSpec) -> Result<OvsBridge> {
    let name = spec.bridge.clone().ok_or_else(|| {
        Error::usage("a tunnel of Open vSwitch needs --bridge").hint("see `netpipe bridge list`")
    })?;
    let mut netlink = ctx.host_netlink()?;
    let found = links::find(&mut netlink, &name)?;
    let link = LinkSpec {
        kind: Some(LinkKind::Ovs),
        name: name.clone(),
    };
    ovs::attach_point(&mut netlink, &link, found, &ctx.ovs())?.map_err(|_| {
        Error::conflict(format!("`{name}` is not an Open vSwitch bridge"))
            .hint("see `netpipe bridge list`")
    })
}

/// The port for a request (ovs-vswitchd.conf.db(5), "Tunnel Options").
fn port(spec: &TunnelSpec, bridge: &IfName) -> NewPort {
    let encap = spec.encap(spec.local);
    let inherited = |number: u8, inherit: u8| match number == inherit {
        true => "inherit".to_owned(),
        false => number.to_string(),
    };
    let options = [
        ("remote_ip", encap.remote.map(|ip| ip.to_string())),
        ("local_ip", spec.local.map(|ip| ip.to_string())),
        ("key", encap.id.map(|id| id.to_string())),
        ("dst_port", spec.port.map(|port| port.0.to_string())),
        (
            "ttl",
            Some(inherited(encap.ttl, 0)).filter(|_| encap.ttl != USUAL_TTL),
        ),
        (
            "tos",
            Some(inherited(encap.tos, 1)).filter(|_| encap.tos != 0),
        ),
    ];
    let set = |(key, value): (&str, Option<String>)| Some((key.to_owned(), value?));
    let kind = match spec.kind {
        TunnelKind::Vxlan => "vxlan",
        TunnelKind::Geneve => "geneve",
        TunnelKind::Gre | TunnelKind::Gretap | TunnelKind::Ip6gretap => "gre",
    };
    NewPort {
        bridge: bridge.clone(),
        name: spec.name.clone(),
        kind: Some(kind.into()),
        options: options.into_iter().filter_map(set).collect(),
        vlan: spec.vlan.map(PortVlan::Access),
        mark: OWN_TUNNEL.into(),
    }
}

fn is_same(wanted: &NewPort, bridge: &str, found: &Port) -> bool {
    let interface = found.interface();
    bridge == wanted.bridge.as_str()
        && found.mark() == Some(OWN_TUNNEL)
        && found.is_in(wanted.vlan.as_ref())
        && interface.is_some_and(|interface| {
            Some(&interface.kind) == wanted.kind.as_ref() && interface.options == wanted.options
        })
}

fn taken(bridge: &str, found: &Port) -> Error {
    let name = shown(&found.name);
    let taken = Error::conflict(format!(
        "`{name}` is a port of the Open vSwitch bridge `{}`, and not this tunnel",
        shown(bridge)
    ));
    match found.mark() == Some(OWN_TUNNEL) {
        true => taken.hint(format!("remove it first: netpipe tunnel del {name}")),
        false => taken.hint("specify another name"),
    }
}

/// Warns about ports whose MTU exceeds the tunnel's: Open vSwitch drops large packets silently.
fn warn_of_wider_ports(
    ctx: &Context,
    bridge: &OvsBridge,
    below: &Underlay,
    mtu: u32,
) -> Result<()> {
    let name = bridge.name.as_str();
    let links = links::list(&mut ctx.host_netlink()?)?;
    let bridges = ovsdb::bridges(&mut ctx.switch()?)?;
    let ports = bridges.iter().find(|one| one.name == name);
    let own = port_mtu::ends(ctx, &bridge.name)?;
    let is_wider = |port: &&Port| {
        !own.iter().any(|end| end.as_str() == port.name)
            && links
                .iter()
                .any(|link| link.name == port.name && link.mtu > mtu && link.name != below.link)
    };
    let ports = ports.into_iter().flat_map(|bridge| bridge.others());
    let wider = ports.filter(is_wider);
    let wider: Vec<_> = wider
        .map(|port| format!("`{}`", shown(&port.name)))
        .collect();
    if !wider.is_empty() {
        ctx.warn(format!(
            "these ports of `{name}` have a larger MTU than the tunnel's {mtu}: {}; the tunnel \
             drops their longer packets: give them the MTU {mtu}",
            wider.join(", ")
        ));
    }
    Ok(())
}

/// The steps that remove a tunnel's port, and its bridge if that is automatic and unused. None if
/// there is no such port.
pub fn teardown(ctx: &Context, name: &IfName) -> Result<Option<(IfName, Vec<Step>)>> {
    if !ctx.has_switch() {
        return Ok(None);
    }
    let Some((bridge, port)) = ovsdb::port_of(&mut ctx.switch()?, name.as_str())? else {
        return Ok(None);
    };
    if port.mark() != Some(OWN_TUNNEL) {
        return Err(Error::conflict("it is not netpipe's, so it stays")
            .hint(format!("remove it yourself: ovs-vsctl del-port {name}")));
    }
    let (db, bridge): (_, IfName) = (ctx.ovs_db(), bridge.parse()?);
    let mut steps = vec![Step::Ovs(OvsStep::DelPort {
        db: db.clone(),
        name: name.clone(),
        mark: OWN_TUNNEL.into(),
    })];
    if !ctx.registry()?.link_is_used(&bridge)? {
        steps.push(Step::Ovs(OvsStep::DelBridge {
            db,
            name: bridge.clone(),
            mark: auto_bridge(Some(ctx.store_id()?)),
            only_unused: true,
        }));
    }
    Ok(Some((bridge, steps)))
}

pub fn del(ctx: &Context, name: &IfName) -> Result<bool> {
    let Some((bridge, _)) = teardown(ctx, name)? else {
        return Ok(false);
    };
    let _bridge = ctx.lock_bridge(&bridge)?;
    let Some((_, steps)) = teardown(ctx, name)? else {
        return Ok(false);
    };
    run_or_undo(ctx, &mut ctx.host_netlink()?, &steps)?;
    owner::forget(ctx, name).map(|_| true)
}

pub fn list(ctx: &Context) -> Result<Vec<TunnelPort>> {
    if !ctx.has_switch() {
        return Ok(Vec::new());
    }
    let mut netlink = ctx.host_netlink()?;
    let mut all = Vec::new();
    for bridge in ovsdb::bridges(&mut ctx.switch()?)? {
        for port in bridge.others() {
            let Some(interface) = port.interface().filter(|one| one.is_tunnel()) else {
                continue;
            };
            let Some(kind) = tunnel_kind(&interface.kind) else {
                continue;
            };
            all.push(TunnelPort {
                name: port.name.clone(),
                bridge: bridge.name.clone(),
                vlan: port.tag.and_then(VlanId::new),
                encap: encap(kind, &interface.options),
                mtu: ovs::through_tunnel(&mut netlink, interface),
                owned: port.mark() == Some(OWN_TUNNEL),
                error: interface.error.clone(),
            });
        }
    }
    Ok(all)
}

fn encap(kind: TunnelKind, options: &BTreeMap<String, String>) -> Encap {
    let ip = |key: &str| options.get(key)?.parse::<IpAddr>().ok();
    let number = |key: &str, inherit: u8, usual: u8| match options.get(key).map(String::as_str) {
        Some("inherit") => inherit,
        Some(text) => text.parse().unwrap_or(usual),
        None => usual,
    };
    Encap {
        kind,
        local: ip("local_ip"),
        remote: ip("remote_ip"),
        id: options.get("key").and_then(|key| key.parse().ok()),
        ttl: number("ttl", 0, USUAL_TTL),
        tos: number("tos", 1, 0),
        port: options
            .get("dst_port")
            .and_then(|port| port.parse().ok())
            .or(kind.usual_port()),
        learning: true,
    }
}
