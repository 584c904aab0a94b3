//! `netpipe bridge`

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde::Serialize;
use serde_json::json;

use super::port::Port;
use super::view::view;
use super::{Run, exact};
use netpipe_base::{Error, Result};
use netpipe_console::output::Output;
use netpipe_context::{Context, Purpose};
use netpipe_host::bridge::ovs_owner::{PortOwner, is_ours};
use netpipe_host::bridge::{self, Added, LinuxBridge, NewBridge, ovs_bridge};
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{
    BridgeOptions, IfName, LinkKind, LinkSpec, Mac, VlanId, VlanProtocol, commas, shown,
};
use netpipe_sys::ovsdb;
use netpipe_tenants::follow_host_routing;
use netpipe_tenants::users::{SharedObject, claim_objects};
use netpipe_topology::apply::ExactObject;
use netpipe_topology::hooks::ObjectRequest;

/// Create, remove and show Linux and Open vSwitch bridges
#[derive(Debug, Subcommand)]
pub enum Bridge {
    /// Create or change a persistent bridge
    #[command(visible_alias = "create")]
    Add(Add),
    /// Remove a bridge that netpipe created; the interfaces that were its ports stay on the host
    #[command(visible_alias = "rm")]
    Del(Name),
    /// List the bridges of this host
    #[command(visible_alias = "ls")]
    List,
    /// Show a bridge and its ports
    #[command(visible_alias = "inspect")]
    Show(Name),
    #[command(subcommand)]
    Port(Port),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The name of the bridge
    name: IfName,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe bridge add br0 --address 10.0.0.1/24
  netpipe bridge add br0 --address 10.0.0.2/24 --stp --exact
  netpipe bridge add lan --mtu 9000 --port eth0
  netpipe bridge add lan --vlan-filtering --port eth0
  netpipe bridge add ovs0
  netpipe bridge add ovs:lan --datapath netdev")]
pub struct Add {
    /// The name of the bridge; `ovs…` and `ovs:NAME` are Open vSwitch bridges
    name: LinkSpec,
    #[command(flatten)]
    options: BridgeOptions,
    /// Change an existing bridge to match this command, and remove the settings that the command
    /// omits
    #[arg(long)]
    exact: bool,
    /// Print the equivalent iproute2 or ovs-vsctl commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

view! {
    View of found: LinuxBridge {
        name: &'a str = &found.link.name,
        kind: LinkKind = LinkKind::Bridge,
        mac: Option<Mac> = found.link.mac,
        mtu: u32 = found.link.mtu,
        up: bool = found.link.up,
        stp: bool = found.link.stp,
        owned: bool = found.is_ours(),
        vlan_filtering: bool = found.link.vlan_filtering,
        vlan_protocol: VlanProtocol = found.link.vlan_protocol,
        default_pvid: Option<VlanId> = found.link.default_pvid,
        addresses: Vec<IpNetwork> = found.addresses.iter().map(|address| address.ip).collect(),
        ports: Vec<&'a str> = found.ports.iter().map(|port| port.name.as_str()).collect(),
        #[serde(flatten)]
        switch: Option<OvsDetails<'a>> = None,
    }
}

impl<'a> From<&'a ovs_bridge::OvsBridgeState> for View<'a> {
    fn from(found: &'a ovs_bridge::OvsBridgeState) -> Self {
        let link = found.link.as_ref();
        Self {
            name: &found.bridge.name,
            kind: LinkKind::Ovs,
            mac: link.and_then(|link| link.mac),
            mtu: link.map_or(0, |link| link.mtu),
            up: link.is_some_and(|link| link.up),
            stp: found.bridge.stp,
            owned: is_ours(&found.bridge),
            // It always does.
            vlan_filtering: true,
            vlan_protocol: VlanProtocol::Dot1q,
            default_pvid: None,
            addresses: found.addresses.iter().map(|address| address.ip).collect(),
            ports: found
                .bridge
                .others()
                .map(|port| port.name.as_str())
                .collect(),
            switch: Some(found.into()),
        }
    }
}

/// The bridges of Open vSwitch. One that does not answer hides none of the kernel's.
fn switched(ctx: &Context) -> Vec<ovs_bridge::OvsBridgeState> {
    if !ctx.has_switch() {
        return Vec::new();
    }
    ovs_bridge::list(ctx).unwrap_or_else(|error| {
        ctx.warn(format!("Open vSwitch bridges are not listed: {error}"));
        Vec::new()
    })
}

const HEAD: &str = "BRIDGE KIND MAC MTU STATE OWNER VLANS ADDRESSES PORTS";

impl Run for Bridge {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(match self {
            Self::List | Self::Show(_) => true,
            Self::Add(add) => add.dry_run,
            Self::Del(_) => false,
            Self::Port(port) => port.only_reads(),
        })
    }

    fn describe_objects(&self, ctx: &Context) -> Option<ObjectRequest> {
        match self {
            Self::Add(add) => Some(ObjectRequest::Bridge(Box::new(add.to_item(ctx).ok()?))),
            Self::Port(port) => port.describe_added_port(ctx).map(ObjectRequest::Part),
            _ => None,
        }
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del(Name { name }) => {
                let name = ctx.link_name(&name)?;
                let removed = bridge::del(ctx, &name, ovs_bridge::has(ctx, &name)?)?;
                follow_host_routing(ctx);
                out.done_named("removed", removed, "bridge", name.as_str());
            }
            Self::List => {
                let all = bridge::list(ctx)?;
                let switched = switched(ctx);
                let mut views: Vec<View<'_>> = all.iter().map(Into::into).collect();
                views.extend(switched.iter().map(View::from));
                out.list(HEAD, views.into_iter(), row);
            }
            Self::Show(Name { name }) => match ovs_bridge::has(ctx, &name)? {
                true => show_ovs(ctx, &name, out)?,
                false => show(ctx, &name, out)?,
            },
            Self::Port(port) => port.run(ctx, out)?,
        }
        Ok(())
    }
}

impl Add {
    fn to_item(&self, ctx: &Context) -> Result<BridgeItem> {
        let mut item = self.options.clone().into_item(&self.name)?;
        item.name = ctx.link_name(&item.name)?;
        Ok(item)
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let item = self.to_item(ctx)?;
        let wanted = NewBridge::from(&item);

        if self.exact {
            let name = &wanted.name;
            let object = ExactObject::for_bridge(ctx, item)?;
            if self.dry_run {
                return exact::print_preview(ctx, &object, out);
            }
            let view = json!({ "name": name });
            exact::print_result(&object.apply(ctx)?, view, &format!("bridge {name}"), out);
            return Ok(());
        }

        if self.dry_run {
            return out.commands(bridge::dry_run(ctx, &wanted));
        }
        let Added { made, changes } = bridge::add(ctx, &wanted)?;
        follow_host_routing(ctx);
        bridge::change::warn_of_kept_options(ctx, &wanted)?;
        claim_objects(ctx, &[SharedObject::Bridge(wanted.name.clone())])?;
        let name = &wanted.name;
        if changes.is_empty() {
            out.done_named("made", made, "bridge", name.as_str());
            return Ok(());
        }
        out.both(
            &json!({ "name": name, "made": made, "changes": changes }),
            &format!("changed: bridge {name}"),
        );
        changes.iter().for_each(|one| out.line(&format!("  {one}")));
        Ok(())
    }
}

fn row(view: &View<'_>) -> Vec<String> {
    vec![
        view.name.to_owned(),
        view.kind.to_string(),
        commas(view.mac),
        view.mtu.to_string(),
        if view.up { "up" } else { "down" }.to_owned(),
        if view.owned { "netpipe" } else { "-" }.to_owned(),
        vlans(view),
        commas(&view.addresses),
        commas(&view.ports),
    ]
}

fn vlans(view: &View<'_>) -> String {
    commas(view.vlan_filtering.then_some(view.vlan_protocol))
}

fn missing(name: &IfName) -> Error {
    Error::not_found(format!("there is no bridge `{name}`")).hint("see `netpipe bridge list`")
}

fn show(ctx: &Context, name: &IfName, out: &Output) -> Result<()> {
    let found = bridge::find(ctx, name)?.ok_or_else(|| missing(name))?;
    let view = View::from(&found);
    out.json(&view);
    out.line(view.name);
    let state = if view.up { "up" } else { "down" };
    let tree = if view.stp { ", spanning tree" } else { "" };
    out.field("state", format!("{state}{tree}"));
    out.field("mac", commas(view.mac));
    out.field("mtu", view.mtu);
    out.field("owner", if view.owned { "netpipe" } else { "-" });
    out.field("vlans", vlans(&view));
    out.field("addresses", commas(&view.addresses));
    for port in &found.ports {
        let alias = port.alias.as_deref().map(netpipe_spec::shown);
        let alias = alias.map_or_else(String::new, |alias| format!(" ({alias})"));
        out.field("port", format!("{}{alias}", port.name));
    }
    Ok(())
}

view! {
    OvsDetails of found: ovs_bridge::OvsBridgeState {
        datapath: &'a str = if found.bridge.is_userspace() { "netdev" } else { "system" },
        port_details: Vec<OvsPort<'a>> =
            found.bridge.others().zip(&found.owners).map(|(port, owner)| ovs_port(port, owner)).collect(),
    }
}

#[derive(Debug, Serialize)]
struct OvsPort<'a> {
    name: &'a str,
    #[serde(rename = "type")]
    kind: &'a str,
    tag: Option<u16>,
    trunks: &'a [u16],
    owner: String,
    /// The tool that made it, if that is known and not netpipe.
    tool: Option<&'static str>,
    /// Whether its link is no longer on the host: its container has ended.
    gone: bool,
    error: Option<&'a str>,
}

fn ovs_port<'a>(port: &'a ovsdb::Port, (owner, gone): &(PortOwner, bool)) -> OvsPort<'a> {
    let interface = port.interface();
    OvsPort {
        name: &port.name,
        kind: interface.map_or("", |interface| interface.kind.as_str()),
        tag: port.tag,
        trunks: &port.trunks,
        owner: owner.to_string(),
        tool: owner.tool(),
        gone: *gone,
        error: interface.and_then(|interface| interface.error.as_deref()),
    }
}

fn show_ovs(ctx: &Context, name: &IfName, out: &Output) -> Result<()> {
    let found = ovs_bridge::find(ctx, name)?.ok_or_else(|| missing(name))?;
    let view = View::from(&found);
    out.json(&view);
    let details = OvsDetails::from(&found);
    let link = found.link.as_ref();
    let state = match link {
        None => "not on the host",
        Some(link) if link.up => "up",
        Some(_) => "down",
    };
    out.line(view.name);
    let kind = format!("Open vSwitch, datapath {}", details.datapath);
    out.field("kind", kind);
    out.field("state", state);
    out.field("mac", commas(view.mac));
    out.field("mtu", commas(link.map(|link| link.mtu)));
    out.field("owner", if view.owned { "netpipe" } else { "-" });
    out.field("addresses", commas(&view.addresses));
    let ports = details.port_details.iter();
    ports.for_each(|port| out.field("port", ovs_port_line(port)));
    Ok(())
}

fn ovs_port_line(port: &OvsPort<'_>) -> String {
    let mut parts = Vec::new();
    if !port.kind.is_empty() {
        parts.push(shown(port.kind));
    }
    parts.extend(port.tag.map(|tag| format!("VLAN {tag}")));
    if !port.trunks.is_empty() {
        parts.push(format!("trunk {}", commas(port.trunks)));
    }
    if port.owner != "-" {
        parts.push(port.owner.clone());
    }
    if port.gone {
        parts.push("its link no longer exists".into());
    }
    parts.extend(port.error.map(|error| format!("error: {}", shown(error))));
    match parts.is_empty() {
        true => shown(port.name),
        false => format!("{} ({})", shown(port.name), parts.join("; ")),
    }
}
