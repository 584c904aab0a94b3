//! `netpipe bridge port`

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::view::view;
use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_console::seconds;
use netpipe_context::Context;
use netpipe_host::bridge::port::{self, Request};
use netpipe_registry::hooks::HostObject;
use netpipe_registry::port::MovedConfig;
use netpipe_spec::{IfName, Mac, commas};
use netpipe_sys::link::FORWARDING;

/// Manage the host interfaces that connect a bridge to the LAN
#[derive(Debug, Subcommand)]
pub enum Port {
    /// Add a host interface to a bridge
    #[command(visible_alias = "create")]
    Add(Add),
    /// Remove an interface from a bridge, and restore its addresses and routes
    #[command(visible_alias = "rm")]
    Del {
        #[command(flatten)]
        place: Place,
        /// Print the equivalent iproute2 commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the ports of a bridge
    #[command(visible_alias = "ls")]
    List {
        /// The name of the bridge
        bridge: IfName,
    },
}

#[derive(Debug, Args)]
pub struct Place {
    /// The name of the bridge
    bridge: IfName,
    /// The network interface
    #[arg(value_name = "NIC")]
    nic: IfName,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Moving addresses:
  --take-address needs a bridge that netpipe created. The bridge gets the interface's MAC,
  addresses, settings for router advertisements, and routes of all tables. The host stays
  reachable, and its connections survive. The host's network manager should configure the bridge
  from then on: netpipe prints the commands for that change.

Examples:
  netpipe bridge port add br0 eth0 --take-address --confirm 10
  netpipe bridge port add br0 eth1")]
pub struct Add {
    #[command(flatten)]
    place: Place,
    /// Move the interface's addresses and routes to the bridge, without an interruption
    #[arg(long)]
    take_address: bool,
    /// Roll back unless every gateway that responded before the change responds again within
    /// SECONDS
    #[arg(long, value_name = "SECONDS", requires = "take_address")]
    #[arg(value_parser = seconds::<u32>(1..=3600))]
    confirm: Option<u32>,
    /// Move the addresses even if the firewall treats the bridge and the interface differently
    #[arg(long, requires = "take_address")]
    no_firewall: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

view! {
    View of port: port::Port where
        record = port.record.as_ref();
    {
        name: &'a str = &port.link.name,
        mac: Option<Mac> = port.link.mac,
        mtu: u32 = port.link.mtu,
        up: bool = port.link.up,
        forwarding: bool = port.link.port_state == Some(FORWARDING),
        owner: Option<&'static str> = match record {
            Some(_) => Some("netpipe"),
            None => port.is_attachment().then_some("attachment"),
        },
        taken: Vec<IpNetwork> = addresses(record.and_then(|record| record.moved.as_ref())),
    }
}

fn addresses(moved: Option<&MovedConfig>) -> Vec<IpNetwork> {
    let all = moved.into_iter().flat_map(|moved| &moved.addresses);
    all.map(|address| address.ip).collect()
}

const HEAD: &str = "PORT MAC MTU STATE OWNER TAKEN";

impl Port {
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::List { .. } => true,
        }
    }

    pub fn describe_added_port(&self, ctx: &Context) -> Option<HostObject> {
        let Self::Add(Add { place, .. }) = self else {
            return None;
        };
        let (bridge, nic) = port::names(ctx, &place.bridge, &place.nic).ok()?;
        Some(HostObject::Port { bridge, nic })
    }

    pub fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del {
                place: Place { bridge, nic },
                dry_run,
            } => {
                let (bridge, nic) = port::names(ctx, &bridge, &nic)?;
                if dry_run {
                    return out.commands(port::preview_del(ctx, &bridge, &nic));
                }
                let removed = port::del(ctx, &bridge, &nic)?;
                netpipe_tenants::follow_host_routing(ctx);
                let what = format!("port {nic} of {bridge}");
                out.done(
                    "removed",
                    removed,
                    json!({ "bridge": bridge, "name": nic }),
                    &what,
                );
            }
            Self::List { bridge } => {
                let all = port::list(ctx, &ctx.link_name(&bridge)?)?;
                out.list(HEAD, all.iter().map(View::from), row);
            }
        }
        Ok(())
    }
}

impl Add {
    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let (bridge, nic) = port::names(ctx, &self.place.bridge, &self.place.nic)?;
        let request = Request {
            bridge,
            nic,
            take: self.take_address,
            confirm: self.confirm,
            firewall: !self.no_firewall,
        };
        if self.dry_run {
            return out.commands(port::preview(ctx, &request));
        }
        let added = port::add(ctx, &request)?;
        netpipe_tenants::follow_host_routing(ctx);
        let Request { bridge, nic, .. } = &request;
        let taken = addresses(added.moved.as_ref());
        let routes = added.moved.iter().flat_map(|moved| &moved.routes);
        let routes: Vec<_> = routes.map(ToString::to_string).collect();
        let thing = json!({
            "bridge": bridge, "name": nic, "taken": taken,
            "routes": routes, "confirmed": added.confirmed,
        });
        out.done(
            "made",
            added.made,
            thing,
            &format!("port {nic} of {bridge}"),
        );
        if added.made && !taken.is_empty() {
            out.field("taken", commas(&taken));
            out.field("routes", routes.len());
        }
        if !added.confirmed.is_empty() {
            out.field("confirmed", commas(&added.confirmed));
        }
        Ok(())
    }
}

fn row(view: &View<'_>) -> Vec<String> {
    let state = match (view.up, view.forwarding) {
        (false, _) => "down",
        (true, true) => "forwarding",
        (true, false) => "up",
    };
    vec![
        view.name.to_owned(),
        commas(view.mac),
        view.mtu.to_string(),
        state.to_owned(),
        view.owner.unwrap_or("-").to_owned(),
        commas(&view.taken),
    ]
}
