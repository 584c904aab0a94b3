//! The `netpipe direct-route` commands, which route to the container subnets of other hosts without
//! a tunnel.
//!
//! These routes and netpipe's NAT use the same forwarding sysctls, so each change of a route is
//! followed by `sync_nat_with_host_routing`.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::direct_route::{self, DirectRouteRequest};
use netpipe_registry::port::DirectRouteRecord;
use netpipe_spec::options::parse_for_clap;
use netpipe_spec::{IfName, RouteSpec, comma_list_or_dash, escape_and_truncate};
use netpipe_tenants::sync_nat_with_host_routing;
use netpipe_topology::hooks::HostObjectRequest;

/// Route to containers on other hosts of the LAN, without a tunnel
///
/// Each host needs its own container subnet. Each host gets a route to the subnets of the other
/// hosts and forwards packets. If the host's firewall drops forwarded packets, netpipe adds rules
/// that allow this traffic.
#[derive(Debug, Subcommand)]
pub enum DirectRouteCommand {
    /// Add a route to the container subnet of another host
    #[command(visible_alias = "create")]
    Add(DirectRouteAddArgs),
    /// Remove a route; removing the last route also restores the forwarding and firewall settings
    #[command(visible_alias = "rm")]
    Del {
        /// The container subnet of the other host
        #[arg(value_parser = parse_container_subnet)]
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
pub struct DirectRouteAddArgs {
    /// The container subnet of the other host
    #[arg(value_parser = parse_container_subnet)]
    subnet: IpNetwork,
    /// The word `via`
    #[arg(value_parser = ["via"], hide_possible_values = true)]
    via: String,
    /// The other host's address on the LAN
    #[arg(value_parser = parse_next_hop)]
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

fn parse_container_subnet(text: &str) -> std::result::Result<IpNetwork, String> {
    let reject = |reason: &str| {
        let text = escape_and_truncate(text);
        Err(format!(
            "`{text}` is not a container subnet: {reason}\nhint: write one such as 10.2.0.0/24"
        ))
    };

    // `RouteSpec` would accept `default`, and options such as `,via=…` after the destination.
    if text == "default" {
        return reject("it includes all addresses");
    }
    if text.contains(|c: char| c == ',' || c.is_whitespace()) {
        return reject("it is not an address with a prefix length");
    }

    let destination = parse_for_clap::<RouteSpec>(text)?.destination;
    match destination.ip() {
        _ if destination.prefix() == 0 => reject("it includes all addresses"),
        ip if ip.is_loopback() => reject("it is a loopback address"),
        ip if ip.is_multicast() => reject("it is a multicast group"),
        IpAddr::V6(v6) if v6.is_unicast_link_local() => reject("it is link-local"),
        IpAddr::V4(v4) if v4.is_unspecified() => reject("it is the unspecified address"),
        _ => Ok(destination),
    }
}

fn parse_next_hop(text: &str) -> std::result::Result<IpAddr, String> {
    let escaped = escape_and_truncate(text);
    let reject = |reason: &str| {
        Err(format!(
            "`{escaped}` is not a host's address: {reason}\nhint: write one such as 192.168.7.2"
        ))
    };

    match text.parse::<IpAddr>() {
        Err(_) => reject("it is not an IP address"),
        Ok(ip) if ip.is_unspecified() => reject("it is the unspecified address"),
        Ok(ip) if ip.is_multicast() => reject("it is a multicast group"),
        Ok(ip) if ip.is_loopback() => reject("it is a loopback address"),
        Ok(IpAddr::V4(v4)) if v4.is_broadcast() => reject("it is the broadcast address"),
        Ok(ip) => Ok(ip),
    }
}

define_json_view! {
    DirectRouteView of record: DirectRouteRecord {
        subnet: IpNetwork = record.subnet,
        via: IpAddr = record.via,
        dev: &'a str = record.dev.as_str(),
        metric: Option<u32> = record.metric,
        state: &'static str = if record.lifecycle.is_active() { "active" } else { "pending" },
        rules: usize = record.rules.len(),
    }
}

const TABLE_HEADER: &str = "SUBNET VIA DEV METRIC STATE RULES";

impl RunCommand for DirectRouteCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match self {
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::List => true,
        })
    }

    /// Returns the route that `add` requests, which a Compose hook records for later removal.
    fn requested_objects(&self, _ctx: &Context) -> Option<HostObjectRequest> {
        let Self::Add(add) = self else { return None };
        Some(HostObjectRequest::DirectRoute(add.to_request()))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del { subnet, dry_run } => {
                if dry_run {
                    return out.print_dry_run_commands(direct_route::dry_run_delete(ctx, subnet));
                }
                let removed = direct_route::delete_route_to_host_subnet(ctx, subnet)?;
                sync_nat_with_host_routing(ctx);
                let description = format!("direct route {subnet}");
                out.print_created_or_removed_status(
                    "removed",
                    removed,
                    json!({ "subnet": subnet }),
                    &description,
                );
            }
            Self::List => {
                let records = direct_route::list_records(ctx)?;
                out.print_json_or_table(
                    TABLE_HEADER,
                    records.iter().map(DirectRouteView::from),
                    format_table_row,
                );
            }
        }
        Ok(())
    }
}

impl DirectRouteAddArgs {
    fn to_request(&self) -> DirectRouteRequest {
        DirectRouteRequest {
            subnet: self.subnet,
            // `self.via` is only the literal word. The next hop is the argument after it.
            via: self.host,
            metric: self.metric,
            dev: self.dev.clone(),
            firewall: !self.no_firewall,
        }
    }

    /// Rejects combinations of arguments that are valid one by one.
    fn validate(&self) -> Result<()> {
        if self.subnet.is_ipv4() != self.host.is_ipv4() {
            let message =
                format!("{} and `{}` belong to different address families", self.subnet, self.host);
            return Err(Error::usage(message)
                .with_hint("specify a host address of the same family as the subnet"));
        }
        if self.subnet.is_ipv6() && self.metric == Some(0) {
            return Err(Error::usage("0 is not a valid metric for an IPv6 route")
                .with_hint("the kernel treats 0 as 1024; omit --metric"));
        }
        Ok(())
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        self.validate()?;

        let request = self.to_request();
        if self.dry_run {
            return out.print_dry_run_commands(direct_route::dry_run_add(ctx, &request));
        }

        let (created, record) = direct_route::add_route_to_host_subnet(ctx, &request)?;
        sync_nat_with_host_routing(ctx);

        let subnet = record.subnet;
        let via = record.via;
        let dev = &record.dev;
        let description = format!("direct route {subnet} via {via} dev {dev}");
        out.print_created_or_removed_status(
            "made",
            created,
            json!(DirectRouteView::from(&record)),
            &description,
        );
        Ok(())
    }
}

fn format_table_row(view: &DirectRouteView<'_>) -> Vec<String> {
    vec![
        view.subnet.to_string(),
        view.via.to_string(),
        view.dev.to_owned(),
        comma_list_or_dash(view.metric),
        view.state.to_owned(),
        view.rules.to_string(),
    ]
}
