//! Builds a tunnel record from a request and the host's state.

use ipnetwork::IpNetwork;

use super::{holder, port_mtu};
use crate::address::of_link::{self, Stage};
use crate::bridge::host_bridge::{self, is_ours};
use crate::bridge::{filtering, refuse_different};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::{Context, links};
use netpipe_plan::tunnel as plan;
use netpipe_registry::record::{State, VERSION};
use netpipe_registry::single::Single as _;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_resolve::underlay::{self, Have, Underlay};
use netpipe_spec::{Encap, IfName, LEAST_MTU_OF_IPV6, Mac, TunnelKind, TunnelSpec};
use netpipe_sys::firewall::{self, Subnet};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{forwarding, module, tunnel};

/// The minimum MTU of a link (`ETH_MIN_MTU` in linux/if_ether.h; RFC 791).
const LEAST_MTU: u32 = 68;

#[derive(Debug)]
pub struct Draft {
    pub record: TunnelRecord,
    /// The existing objects: at most its bridge.
    pub have: Have,
    pub warnings: Vec<String>,
}

/// Drafts a tunnel.
///
/// # Errors
/// As [`underlay::find`]; a conflict if name, key or VNI is taken.
pub fn new(ctx: &Context, netlink: &mut NetlinkSocket, spec: &TunnelSpec) -> Result<Draft> {
    let other = links::find(netlink, &spec.name)?;
    // The first tunnel loads its module, which takes the name then.
    let is_coming = || spec.kind.is_gre() && module::loadable("gre").is_some();
    if tunnel::is_kernels_own(spec.name.as_str())
        && other
            .as_ref()
            .map_or_else(is_coming, |it| it.alias.is_none())
    {
        return Err(Error::conflict(format!(
            "the kernel reserves the name `{}` for a link of its own",
            spec.name
        ))
        .hint("specify another name, such as tun1"));
    }
    if let Some(other) = other {
        return Err(match holder::is_marked(ctx, other.alias.as_deref())? {
            true => Error::conflict("it exists, but has lost its record")
                .hint("`netpipe gc` removes it"),
            false => underlay::foreign(&other),
        });
    }
    anew(ctx, netlink, spec)
}

/// Like [`new`], but ignores an existing link of that name.
pub fn anew(ctx: &Context, netlink: &mut NetlinkSocket, spec: &TunnelSpec) -> Result<Draft> {
    let bridge = bridge_of(netlink, spec.bridge.as_ref())?;
    if let (Some(_), Some(bridge)) = (spec.vlan, &bridge) {
        check_vlans(netlink, bridge)?;
    }
    let below = underlay::find(netlink, spec)?;
    let encap = spec.encap(below.local);
    holder::refuse(ctx, netlink, &spec.name, &encap)?;
    let (mtu, too_large) = mtu(spec, &below, &encap)?;
    let mut warnings: Vec<_> = too_large.into_iter().collect();
    warnings.extend(narrower_than_bridge(ctx, netlink, bridge.as_ref(), mtu)?);
    warnings.extend(not_forwarding(spec));
    warnings.extend(not_let_through(spec));
    let have = Have {
        bridge,
        accept_ra: host_bridge::accept_ra(),
        ..Have::default()
    };
    let record = record(ctx, spec, encap, mtu, have.bridge.as_ref())?;
    of_link::admit_listed(ctx, &record.host_addresses(), Stage::Planned)?;
    Ok(Draft {
        record,
        have,
        warnings,
    })
}

fn record(
    ctx: &Context,
    spec: &TunnelSpec,
    encap: Encap,
    mtu: u32,
    bridge: Option<&Link>,
) -> Result<TunnelRecord> {
    let seed = format!("tunnel {} {} {:?}", ctx.host, spec.name, encap.local);
    let has_frames = spec.kind.has_frames();
    Ok(TunnelRecord {
        version: VERSION,
        host: ctx.host.clone(),
        name: spec.name.clone(),
        state: State::Pending,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        store: ctx.store_id()?,
        chosen_local: encap.local.filter(|_| spec.local.is_none()),
        encap,
        dev: spec.dev.clone(),
        mac: has_frames.then(|| Mac::derived(seed.as_bytes())),
        mtu,
        bridge: spec.bridge.clone(),
        vlan: spec.vlan,
        bridge_mtu: plan::lowered(bridge, mtu),
        addresses: spec.addresses.iter().map(|address| address.ip).collect(),
        routes: spec.routes.clone(),
        peers: Vec::new(),
        removing: false,
        topology: ctx.origin.topology().cloned(),
    })
}

/// The MTU, and a warning if the underlay would fragment packets of that size.
fn mtu(spec: &TunnelSpec, below: &Underlay, encap: &Encap) -> Result<(u32, Option<String>)> {
    let derived = encap.mtu_over(below.mtu).min(65535);
    let mtu = spec.mtu.map_or(derived, |mtu| mtu.0);
    check_mtu(spec, below, mtu)?;
    if spec.kind == TunnelKind::Vxlan && spec.dev.is_some() && mtu > derived {
        // `vxlan_config_apply` in drivers/net/vxlan/vxlan_core.c would lower it silently.
        return Err(Error::usage(format!(
            "the MTU of a VXLAN tunnel with --dev can be {derived} at most"
        ))
        .hint("leave --mtu out, or --dev"));
    }
    let warning = format!(
        "packets of {mtu} bytes will be fragmented on `{}`, whose MTU of {} leaves {derived} for \
         the tunnel",
        below.link, below.mtu
    );
    Ok((mtu, (mtu > derived).then_some(warning)))
}

/// The named bridge; none if none is requested or it is to be created. As with `attach`, a missing
/// bridge is created if its name starts with `br`.
fn bridge_of(netlink: &mut NetlinkSocket, name: Option<&IfName>) -> Result<Option<Link>> {
    let Some(name) = name else {
        return Ok(None);
    };
    match links::find(netlink, name)? {
        Some(link) if link.is_bridge() => Ok(Some(link)),
        Some(link) => Err(host_bridge::is_not(name, &link, "a bridge")
            .hint("specify a bridge, or a new name that starts with `br` to create one")),
        None if name.as_str().starts_with("br") => Ok(None),
        None => Err(
            Error::not_found(format!("there is no bridge `{name}` on this host"))
                .hint(format!("create it first: netpipe bridge add {name}")),
        ),
    }
}

fn check_vlans(netlink: &mut NetlinkSocket, bridge: &Link) -> Result<()> {
    let name = &bridge.name;
    filtering::refuse_foreign(bridge)?;
    let ports = link::ports(netlink, bridge.index)
        .or_failed(|| format!("cannot look up the ports of `{name}`"))?;
    // Plan the change now, because it is refused if a port would be cut off.
    filtering::turn_on(netlink, &name.parse()?, Some(bridge), &ports, None, None).map(drop)
}

fn check_mtu(spec: &TunnelSpec, below: &Underlay, mtu: u32) -> Result<()> {
    let ipv6 = spec.addresses.iter().any(|address| address.ip.is_ipv6())
        || spec.routes.iter().any(IpNetwork::is_ipv6);
    let least = if ipv6 { LEAST_MTU_OF_IPV6 } else { LEAST_MTU };
    if mtu >= least {
        return Ok(());
    }
    Err(Error::failed(format!(
        "`{}` has an MTU of {}, which leaves the tunnel {mtu}",
        below.link, below.mtu
    ))
    .hint(format!("the tunnel needs at least {least}")))
}

/// Warns if the bridge or its foreign ports have a larger MTU than the tunnel. netpipe's own ports
/// are adjusted.
fn narrower_than_bridge(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: Option<&Link>,
    mtu: u32,
) -> Result<Option<String>> {
    let Some(bridge) = bridge else {
        return Ok(None);
    };
    let name = &bridge.name;
    let ports = link::ports(netlink, bridge.index)
        .or_failed(|| format!("cannot look up the ports of `{name}`"))?;
    let own = port_mtu::ends(ctx, &name.parse()?)?;
    let is_own = |port: &&Link| own.iter().any(|end| end.as_str() == port.name);
    let wider = ports.iter().filter(|port| port.mtu > mtu);
    let wider = wider.filter(|port| !is_own(port));
    let wider: Vec<_> = wider.map(|port| format!("`{}`", port.name)).collect();
    let advice = format!("the tunnel drops their longer packets: give them the MTU {mtu}");
    Ok(match (wider.is_empty(), bridge.mtu > mtu) {
        (false, _) => Some(format!(
            "these ports of `{name}` have a larger MTU than the tunnel's {mtu}: {}; {advice}",
            wider.join(", ")
        )),
        (true, true) if !is_ours(bridge) => Some(format!(
            "bridge `{name}` is not netpipe's and may keep its MTU of {}, larger than the \
             tunnel's {mtu}: attach with --mtu {mtu}",
            bridge.mtu
        )),
        _ => None,
    })
}

/// Warns if the tunnel has routes but the host does not forward packets.
fn not_forwarding(spec: &TunnelSpec) -> Option<String> {
    let off: Vec<String> = [false, true]
        .into_iter()
        .filter(|ipv6| spec.routes.iter().any(|route| route.is_ipv6() == *ipv6))
        .filter_map(|ipv6| forwarding::missing(ipv6, forwarding::DEFAULT))
        .map(|key| format!("sysctl -w {key}=1"))
        .collect();
    (!off.is_empty()).then(|| {
        format!(
            "this host forwards no packets, so containers do not reach the routes: {}",
            off.join("; ")
        )
    })
}

/// Warns if the host's firewall may drop packets forwarded to the tunnel's routes.
fn not_let_through(spec: &TunnelSpec) -> Vec<String> {
    let needs_rules = |route: &&IpNetwork| {
        let subnet = Subnet::new(**route).ok();
        // An unreadable setting does not prevent the tunnel.
        let rules = subnet.and_then(|subnet| firewall::needed_for_route(subnet).ok());
        rules.is_some_and(|rules| !rules.is_empty())
    };
    let hindered = spec.routes.iter().filter(needs_rules);
    let warnings = hindered.map(|route| {
        format!(
            "this host's firewall may drop what is forwarded to {route}: if so, leave --route \
             out, and let its packets through as well: netpipe direct-route add {route} via \
             ADDRESS-OF-THE-OTHER-END"
        )
    });
    warnings.collect()
}

/// Refuses a request that contradicts the record. Options that are not given keep their values.
pub fn check_equal(record: &TunnelRecord, spec: &TunnelSpec) -> Result<()> {
    let differs: Vec<String> = properties(record, spec)
        .into_iter()
        .filter(|(_, have, asked)| have != asked)
        .map(|(what, have, asked)| format!("its {what} is {have}, not {asked}"))
        .collect();
    refuse_different(&differs, "tunnel", &record.name)
}

fn row<T: ToString>(
    what: &'static str,
    have: Option<T>,
    asked: Option<T>,
) -> (&'static str, String, String) {
    let shown = |value: Option<T>| value.map_or_else(|| "none".into(), |one| one.to_string());
    (what, shown(have), shown(asked))
}

/// Each property's name, recorded value and requested value.
fn properties(record: &TunnelRecord, spec: &TunnelSpec) -> [(&'static str, String, String); 14] {
    let list = |all: &[IpNetwork]| {
        let mut all: Vec<String> = all.iter().map(ToString::to_string).collect();
        all.sort();
        Some(all.join(","))
    };
    let learning = |on: bool| Some(if on { "on" } else { "off" });
    let addresses: Vec<IpNetwork> = spec.addresses.iter().map(|one| one.ip).collect();
    let have = &record.encap;
    let asked = spec.encap(spec.local.or(have.local));
    let id = if have.kind.is_gre() { "key" } else { "VNI" };
    let mtu = spec.mtu.map_or(record.mtu, |mtu| mtu.0);
    let dev = spec.dev.as_ref().or(record.dev.as_ref());
    [
        row("kind", Some(have.kind), Some(asked.kind)),
        row("local end", have.local, asked.local),
        row("remote end", have.remote, asked.remote),
        row(id, have.id, asked.id),
        row("UDP port", have.port, asked.port),
        row("TTL", Some(have.ttl), Some(asked.ttl)),
        row("type of service", Some(have.tos), Some(asked.tos)),
        row(
            "learning",
            learning(have.learning),
            learning(asked.learning),
        ),
        row("device", record.dev.as_ref(), dev),
        row("MTU", Some(record.mtu), Some(mtu)),
        row("bridge", record.bridge.as_ref(), spec.bridge.as_ref()),
        row("VLAN", record.vlan, spec.vlan),
        row("addresses", list(&record.addresses), list(&addresses)),
        row("routes", list(&record.routes), list(&spec.routes)),
    ]
}
