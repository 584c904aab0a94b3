//! Creates and removes permanent Open vSwitch bridges.

use std::collections::{HashMap, HashSet};

use super::host_bridge::{self, own_addresses};
use super::ovs_owner::{OWN_PORT, OWN_TUNNEL, PortOwner, is_ours};
use super::{NewBridge, furnish, owner, refuse_different, taken_port};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::undo::run_or_undo;
use netpipe_context::{Context, links};
use netpipe_plan::kind::bridge as plan;
use netpipe_plan::{OvsStep, Step};
use netpipe_registry::record::{AttachmentRecord, OWN_BRIDGE, auto_bridge};
use netpipe_resolve::ovs::{datapath, may_be_local};
use netpipe_spec::{Datapath, IfName, is_ovs_name, shown};
use netpipe_sys::addr::{self, Address};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, Bridge, Client};
use netpipe_sys::sysctl;

/// An Open vSwitch bridge, with its kernel link and addresses.
#[derive(Debug)]
pub struct OvsBridgeState {
    pub bridge: Bridge,
    pub link: Option<Link>,
    pub addresses: Vec<Address>,
    /// For each port but the local one: its owner, and whether its link is gone.
    pub owners: Vec<(PortOwner, bool)>,
}

/// The step that creates the bridge, or makes an automatic one permanent; none if it already is.
fn own_step(
    ctx: &Context,
    client: &mut Client,
    existing: Option<&OvsBridgeState>,
    wanted: &NewBridge,
) -> Result<Option<OvsStep>> {
    let (db, name) = (ctx.ovs_db(), wanted.name.clone());
    if let Some(found) = existing {
        check_equal(found, wanted)?;
        let before = found.bridge.mark().unwrap_or_default();
        return Ok((before != OWN_BRIDGE).then(|| OvsStep::MarkBridge {
            db,
            name,
            mark: OWN_BRIDGE.into(),
            before: before.to_owned(),
        }));
    }
    let facts = ovsdb::facts(client, name.as_str())?;
    let mac = wanted.mac;
    let bridge = ovsdb::NewBridge {
        datapath_type: datapath(&facts, wanted.datapath)?,
        mac: mac.unwrap_or_else(|| host_bridge::own_mac(ctx, &name)),
        mtu: wanted.mtu,
        stp: wanted.stp,
        mark: OWN_BRIDGE.into(),
        name,
    };
    Ok(Some(OvsStep::AddBridge { db, bridge }))
}

/// The steps that create an Open vSwitch bridge. An existing bridge of netpipe's is accepted if it
/// matches the request.
pub(crate) fn add_steps(
    ctx: &Context,
    existing: Option<&OvsBridgeState>,
    wanted: &NewBridge,
) -> Result<Vec<Step>> {
    let mut client = ctx.switch()?;
    let name = &wanted.name;
    let own = own_step(ctx, &mut client, existing, wanted)?;
    let mut steps = Vec::from_iter(own.map(Step::Ovs));
    let accept_ra = match existing {
        None => host_bridge::accept_ra(),
        Some(_) => sysctl::get(&format!("net/ipv6/conf/{name}/accept_ra")),
    };
    steps.extend(plan::ignore_ra(name, accept_ra.as_deref()));
    let held = existing.map_or(&[][..], |found| &found.addresses);
    let link = existing.and_then(|found| found.link.as_ref());
    steps.extend(furnish(wanted, held, link.is_some_and(|link| link.up)));
    let mut netlink = ctx.host_netlink()?;
    for port in &wanted.ports {
        if is_new_port(ctx, &mut netlink, &mut client, name, port)? {
            let port = ovsdb::NewPort {
                bridge: name.clone(),
                name: port.clone(),
                kind: None,
                options: [].into(),
                vlan: None,
                protected: false,
                mark: OWN_PORT.into(),
            };
            let db = ctx.ovs_db();
            steps.push(Step::Ovs(OvsStep::AddPort { db, port }));
        }
    }
    Ok(steps)
}

/// Whether a link still has to be added to the bridge.
fn is_new_port(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    client: &mut Client,
    name: &IfName,
    port: &IfName,
) -> Result<bool> {
    match ovsdb::port_of(client, port.as_str())? {
        Some((bridge, _)) if bridge == name.as_str() => return Ok(false),
        Some((bridge, _)) => {
            return Err(Error::conflict(format!(
                "`{port}` is a port of the Open vSwitch bridge `{}` already",
                shown(&bridge)
            ))
            .hint(format!("take it out first: ovs-vsctl del-port {port}")));
        }
        None => {}
    }
    match links::there(netlink, port)?.master {
        Some(_) => Err(taken_port(ctx, port)),
        None => Ok(true),
    }
}

fn check_equal(found: &OvsBridgeState, wanted: &NewBridge) -> Result<()> {
    let name = &wanted.name;
    if !is_ours(&found.bridge) {
        return Err(Error::conflict(format!(
            "there is an Open vSwitch bridge `{name}`, and it is not netpipe's"
        ))
        .hint("attach to it as it is, or specify another name"));
    }
    let mut differs = Vec::new();
    let link = found.link.as_ref();
    if let (Some(mtu), Some(link)) = (wanted.mtu, link)
        && mtu != link.mtu
    {
        differs.push(format!("its MTU is {}, not {mtu}", link.mtu));
    }
    if let Some(mac) = wanted.mac
        && link.is_some_and(|link| link.mac != Some(mac))
    {
        differs.push(format!("its MAC is not {mac}"));
    }
    if wanted.stp && !found.bridge.stp {
        differs.push("it is not running the spanning tree protocol".into());
    }
    let userspace = |kind| kind == Datapath::Netdev;
    if (wanted.datapath).is_some_and(|kind| userspace(kind) != found.bridge.is_userspace()) {
        return Err(
            Error::conflict("it exists, and its datapath is of another type").hint(format!(
                "a bridge keeps its datapath; remove it first: netpipe bridge del {name}"
            )),
        );
    }
    refuse_different(&differs)
}

/// Removes an Open vSwitch bridge. The caller holds its lock and has checked that no attachment
/// uses it.
pub fn del(ctx: &Context, name: &IfName) -> Result<bool> {
    let Some(found) = find(ctx, name)? else {
        return owner::forget(ctx, name);
    };
    if !is_ours(&found.bridge) {
        return Err(Error::conflict("it is not netpipe's, so it stays")
            .hint(format!("remove it yourself: ovs-vsctl del-br {name}")));
    }
    for (port, (owner, _)) in found.bridge.others().zip(&found.owners) {
        let shown = shown(&port.name);
        if matches!(owner, PortOwner::Attachment(..)) {
            return Err(Error::conflict(format!(
                "attachments of another state directory use it: port `{shown}` is {owner}"
            ))
            .hint("detach them with that --state-dir"));
        }
        if !port.is_link() {
            let kind = port.interface().map_or("", |interface| &interface.kind);
            return Err(Error::conflict(format!(
                "its port `{shown}`, of type {kind}, would go with it"
            ))
            .hint(match port.mark() == Some(OWN_TUNNEL) {
                true => format!("take it out first: netpipe tunnel del {shown}"),
                false => format!("take it out first: ovs-vsctl del-port {shown}"),
            }));
        }
    }
    let step = Step::Ovs(OvsStep::DelBridge {
        db: ctx.ovs_db(),
        name: name.clone(),
        mark: found.bridge.mark().unwrap_or_default().to_owned(),
        only_unused: false,
    });
    let remove = || run_or_undo(ctx, &mut ctx.host_netlink()?, &[step]);
    owner::without(ctx, name, remove).map(|_| true)
}

pub fn find(ctx: &Context, name: &IfName) -> Result<Option<OvsBridgeState>> {
    let found = list(ctx)?
        .into_iter()
        .find(|found| found.bridge.name == name.as_str());
    if found.is_some() {
        return Ok(found);
    }
    match links::find(&mut ctx.host_netlink()?, name)? {
        None => Ok(None),
        Some(link) => Err(host_bridge::is_not(name, &link, "an Open vSwitch bridge")
            .hint("see `netpipe bridge list`")),
    }
}

pub fn list(ctx: &Context) -> Result<Vec<OvsBridgeState>> {
    let bridges = ovsdb::bridges(&mut ctx.switch()?)?;
    let mut netlink = ctx.host_netlink()?;
    let cannot = || "cannot list bridges".to_owned();
    let links = link::list(&mut netlink).or_failed(cannot)?;
    let addresses = addr::list(&mut netlink).or_failed(cannot)?;
    let named = links.iter().map(|link| (link.name.as_str(), link));
    let by_name: HashMap<&str, &Link> = named.collect();
    let found = bridges.into_iter().map(|bridge| {
        let link = by_name.get(bridge.name.as_str()).copied();
        let owners = bridge.others().map(|port| {
            let gone = port.is_link() && !by_name.contains_key(port.name.as_str());
            (PortOwner::of(port), gone)
        });
        OvsBridgeState {
            owners: owners.collect(),
            addresses: link.map_or_else(Vec::new, |link| own_addresses(&addresses, link.index)),
            link: link.cloned(),
            bridge,
        }
    });
    Ok(found.collect())
}

/// Whether Open vSwitch has a bridge of that name. A host link of that name proves nothing.
pub fn has(ctx: &Context, name: &IfName) -> Result<bool> {
    if !ctx.has_switch() {
        return Ok(false);
    }
    let link = links::find(&mut ctx.host_netlink()?, name)?;
    // Most links can be ruled out without asking the database, which may hang.
    if link.is_some_and(|link| !may_be_local(&link)) {
        return Ok(false);
    }
    let facts = ovsdb::facts(&mut ctx.switch()?, name.as_str())?;
    Ok(facts.bridge.is_some())
}

/// Whether a name refers to an Open vSwitch bridge. If no such link exists, the name decides. The
/// database is not asked about links of other kinds.
pub fn is_meant(ctx: &Context, name: &IfName) -> Result<bool> {
    match links::find(&mut ctx.host_netlink()?, name)? {
        Some(_) => has(ctx, name),
        None => Ok(is_ovs_name(name)),
    }
}

pub fn links_of(netlink: &mut NetlinkSocket) -> Result<HashSet<String>> {
    let links = links::list(netlink)?;
    Ok(links.into_iter().map(|link| link.name).collect())
}

/// A snapshot of the Open vSwitch bridges that some attachments use.
#[derive(Debug, Default)]
pub struct Switched(Vec<Bridge>);

impl Switched {
    /// Reads the databases that the records name, if any.
    pub fn read(ctx: &Context, records: &[AttachmentRecord]) -> Result<Self> {
        let mut databases: Vec<_> = records.iter().filter_map(|r| r.ovs_db.as_ref()).collect();
        databases.sort_unstable();
        databases.dedup();
        let mut all = Vec::new();
        for db in databases {
            all.extend(ovsdb::bridges(&mut Client::connect(db, &ctx.interrupt)?)?);
        }
        Ok(Self(all))
    }

    /// Whether an attachment's host end is a port with its mark.
    pub fn has_port(&self, record: &AttachmentRecord) -> bool {
        let mark = record.mark();
        let mut ports = self.0.iter().flat_map(Bridge::others);
        ports.any(|port| {
            record.host_ifname.as_ref().map(IfName::as_str) == Some(&port.name) && port.is_of(&mark)
        })
    }

    /// Whether the attachment's bridge is automatic and has no ports except those of `gone`.
    pub fn is_unused(&self, record: &AttachmentRecord, gone: &[AttachmentRecord]) -> bool {
        let leaves = |port: &ovsdb::Port| {
            let mut ends = gone.iter().filter_map(|record| record.host_ifname.as_ref());
            ends.any(|end| end.as_str() == port.name)
        };
        let mut named = self.0.iter().filter(|b| b.name == record.link.as_str());
        named.any(|bridge| {
            bridge.mark() == Some(&auto_bridge(record.store)) && bridge.others().all(leaves)
        })
    }
}
