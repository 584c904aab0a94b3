//! The additional details that `netpipe bridge` shows for an Open vSwitch bridge.

use serde::Serialize;

use super::bridge::{View, missing};
use super::output::Output;
use super::view::{listed, view};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::host::bridge::ovs_bridge::{self, Found};
use crate::ops::host::bridge::ovs_owner::{PortOwner, is_ours};
use crate::spec::{IfName, shown};
use crate::sys::ovsdb::Port;

view! {
    pub(super) Details of found: Found {
        datapath: &'a str = if found.bridge.is_userspace() { "netdev" } else { "system" },
        port_details: Vec<Detail<'a>> =
            found.bridge.others().zip(&found.owners).map(|(port, owner)| detail(port, owner)).collect(),
    }
}

#[derive(Debug, Serialize)]
struct Detail<'a> {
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

fn detail<'a>(port: &'a Port, (owner, gone): &(PortOwner, bool)) -> Detail<'a> {
    let interface = port.interface();
    Detail {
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

pub(super) fn show(ctx: &Context, name: &IfName, out: &Output) -> Result<()> {
    let found = ovs_bridge::find(ctx, name)?.ok_or_else(|| missing(name))?;
    out.json(&View::from(&found));
    let details = Details::from(&found);
    let link = found.link.as_ref();
    let state = match link {
        None => "not on the host",
        Some(link) if link.up => "up",
        Some(_) => "down",
    };
    let addresses: Vec<_> = found.addresses.iter().map(|address| address.ip).collect();
    out.line(&found.bridge.name);
    let kind = format!("Open vSwitch, datapath {}", details.datapath);
    out.field("kind", kind);
    out.field("state", state);
    out.field("mac", listed(link.and_then(|link| link.mac)));
    out.field("mtu", listed(link.map(|link| link.mtu)));
    let ours = is_ours(&found.bridge);
    out.field("owner", if ours { "netpipe" } else { "-" });
    out.field("addresses", listed(&addresses));
    let ports = details.port_details.iter();
    ports.for_each(|port| out.field("port", line(port)));
    Ok(())
}

fn line(port: &Detail<'_>) -> String {
    let mut parts = Vec::new();
    if !port.kind.is_empty() {
        parts.push(shown(port.kind));
    }
    parts.extend(port.tag.map(|tag| format!("VLAN {tag}")));
    if !port.trunks.is_empty() {
        parts.push(format!("trunk {}", listed(port.trunks)));
    }
    if port.owner != "-" {
        parts.push(port.owner.clone());
    }
    if port.gone {
        parts.push("its link is gone".into());
    }
    parts.extend(port.error.map(|error| format!("error: {}", shown(error))));
    match parts.is_empty() {
        true => shown(port.name),
        false => format!("{} ({})", shown(port.name), parts.join("; ")),
    }
}
