//! `netpipe direct-route`

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::Run;
use super::view::view;
use netpipe_base::{Error, Result};
use netpipe_console::output::Output;
use netpipe_context::{Context, Purpose};
use netpipe_host::direct_route::{self, Request};
use netpipe_registry::port::DirectRouteRecord;
use netpipe_spec::options::grammar;
use netpipe_spec::{IfName, RouteSpec, commas, shown};
use netpipe_tenants::follow_host_routing;
use netpipe_topology::hooks::ObjectRequest;

/// Route to containers on other hosts of the LAN, without a tunnel
///
/// Each host needs its own container subnet. Each host gets a route to the subnets of the other
/// hosts and forwards packets. If the host's firewall drops forwarded packets, netpipe adds rules
/// that allow this traffic.
#[derive(Debug, Subcommand)]
pub enum DirectRoute {
    /// Add a route to the container subnet of another host
    #[command(visible_alias = "create")]
    Add(Add),
    /// Remove a route; removing the last route also restores the forwarding and firewall settings
    #[command(visible_alias = "rm")]
    Del {
        /// The container subnet of the other host
        #[arg(value_parser = subnet)]
        subnet: IpNetwork,
        /// Print the equivalent commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the direct routes of this host
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # on 192.168.7.1, with containers in 10.1.0.0/24
  netpipe direct-route add 10.2.0.0/24 via 192.168.7.2
  # on 192.168.7.2, with containers in 10.2.0.0/24
  netpipe direct-route add 10.1.0.0/24 via 192.168.7.1")]
pub struct Add {
    /// The container subnet of the other host
    #[arg(value_parser = subnet)]
    subnet: IpNetwork,
    /// The word `via`
    #[arg(value_parser = ["via"], hide_possible_values = true)]
    via: String,
    /// The other host's address on the LAN
    #[arg(value_parser = host)]
    host: IpAddr,
    /// The metric of the route
    #[arg(long, value_name = "N")]
    metric: Option<u32>,
    /// The interface that leads to the other host [default: the interface in that host's subnet]
    #[arg(long, value_name = "IF")]
    dev: Option<IfName>,
    /// Do not add firewall rules
    #[arg(long)]
    no_firewall: bool,
    /// Print the equivalent commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// A subnet that another host can have, with the grammar of routes.
fn subnet(text: &str) -> std::result::Result<IpNetwork, String> {
    let refuse = |why: &str| {
        let text = shown(text);
        Err(format!(
            "`{text}` is not a container subnet: {why}\nhint: write one such as 10.2.0.0/24"
        ))
    };
    if text.contains(',') {
        return refuse("it is not an address with a prefix length");
    }
    let destination = grammar::<RouteSpec>(text)?.destination;
    match destination.ip() {
        _ if destination.prefix() == 0 => refuse("it includes all addresses"),
        ip if ip.is_loopback() => refuse("it is a loopback address"),
        ip if ip.is_multicast() => refuse("it is a multicast group"),
        IpAddr::V6(v6) if v6.is_unicast_link_local() => refuse("it is link-local"),
        IpAddr::V4(v4) if v4.is_unspecified() => refuse("it is the unspecified address"),
        _ => Ok(destination),
    }
}

fn host(text: &str) -> std::result::Result<IpAddr, String> {
    let shown = shown(text);
    let refuse = |why: &str| {
        Err(format!(
            "`{shown}` is not a host's address: {why}\nhint: write one such as 192.168.7.2"
        ))
    };
    match text.parse::<IpAddr>() {
        Err(_) => refuse("it is not an IP address"),
        Ok(ip) if ip.is_unspecified() => refuse("it is the unspecified address"),
        Ok(ip) if ip.is_multicast() => refuse("it is a multicast group"),
        Ok(ip) if ip.is_loopback() => refuse("it is a loopback address"),
        Ok(IpAddr::V4(v4)) if v4.is_broadcast() => refuse("it is the broadcast address"),
        Ok(ip) => Ok(ip),
    }
}

view! {
    View of record: DirectRouteRecord {
        subnet: IpNetwork = record.subnet,
        via: IpAddr = record.via,
        dev: &'a str = record.dev.as_str(),
        metric: Option<u32> = record.metric,
        state: &'static str = if record.lifecycle.is_active() { "active" } else { "pending" },
        rules: usize = record.rules.len(),
    }
}

const HEAD: &str = "SUBNET VIA DEV METRIC STATE RULES";

impl Run for DirectRoute {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(match self {
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::List => true,
        })
    }

    fn describe_objects(&self, _ctx: &Context) -> Option<ObjectRequest> {
        let Self::Add(add) = self else { return None };
        Some(ObjectRequest::DirectRoute(add.to_request()))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del { subnet, dry_run } => {
                if dry_run {
                    return out.commands(direct_route::preview_del(ctx, subnet));
                }
                let removed = direct_route::del(ctx, subnet)?;
                follow_host_routing(ctx);
                let what = format!("direct route {subnet}");
                out.done("removed", removed, json!({ "subnet": subnet }), &what);
            }
            Self::List => {
                let all = direct_route::records(ctx)?;
                out.list(HEAD, all.iter().map(View::from), row);
            }
        }
        Ok(())
    }
}

impl Add {
    fn to_request(&self) -> Request {
        Request {
            subnet: self.subnet,
            via: self.host,
            metric: self.metric,
            dev: self.dev.clone(),
            firewall: !self.no_firewall,
        }
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        if self.subnet.is_ipv4() != self.host.is_ipv4() {
            return Err(Error::usage(format!(
                "{} and `{}` belong to different address families",
                self.subnet, self.host
            ))
            .hint("specify a host address of the same family as the subnet"));
        }
        if self.subnet.is_ipv6() && self.metric == Some(0) {
            return Err(Error::usage("0 is not a valid metric for an IPv6 route")
                .hint("the kernel treats 0 as 1024; omit --metric"));
        }
        let request = self.to_request();
        if self.dry_run {
            return out.commands(direct_route::preview(ctx, &request));
        }
        let (made, record) = direct_route::add(ctx, &request)?;
        follow_host_routing(ctx);
        let (subnet, via, dev) = (record.subnet, record.via, &record.dev);
        let what = format!("direct route {subnet} via {via} dev {dev}");
        out.done("made", made, json!(View::from(&record)), &what);
        Ok(())
    }
}

fn row(view: &View<'_>) -> Vec<String> {
    vec![
        view.subnet.to_string(),
        view.via.to_string(),
        view.dev.to_owned(),
        commas(view.metric),
        view.state.to_owned(),
        view.rules.to_string(),
    ]
}
