//! The `netpipe bridge port` commands, which add host interfaces to a bridge and remove them.
//!
//! A NIC's own addresses stop working when it becomes a port, so `--take-address` moves the
//! addresses and routes to the bridge. The output calls them *taken*.

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::output_view::define_json_view;
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::Context;
use netpipe_host::bridge::port::{self, NicPortAddRequest};
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_registry::port::MovedNicConfig;
use netpipe_spec::{IfName, Mac, comma_list_or_dash};
use netpipe_sys::link::BR_STATE_FORWARDING;

/// Manage the host interfaces that connect a bridge to the LAN
#[derive(Debug, Subcommand)]
pub enum BridgePortCommand {
    /// Add a host interface to a bridge
    #[command(visible_alias = "create")]
    Add(BridgePortAddArgs),
    /// Remove an interface from a bridge, and restore its addresses and routes
    #[command(visible_alias = "rm")]
    Del {
        #[command(flatten)]
        place: NicPortArgs,
        /// Print the equivalent iproute2 commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the ports of a bridge
    #[command(visible_alias = "ls", alias = "show")]
    List {
        /// The name of the bridge
        bridge: IfName,
    },
}

#[derive(Debug, Args)]
pub struct NicPortArgs {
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
pub struct BridgePortAddArgs {
    #[command(flatten)]
    place: NicPortArgs,
    /// Move the interface's addresses and routes to the bridge, without an interruption
    #[arg(long)]
    take_address: bool,
    /// Roll back unless every gateway that responded before the change responds again within
    /// SECONDS
    #[arg(long, value_name = "SECONDS", requires = "take_address")]
    #[arg(value_parser = seconds_parser::<u32>(1..=3600))]
    confirm: Option<u32>,
    /// Move the addresses even if the firewall treats the bridge and the interface differently
    #[arg(long, requires = "take_address")]
    no_firewall: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

define_json_view! {
    BridgePortView of port: port::ListedBridgePort where
        record = port.record.as_ref();
    {
        name: &'a str = &port.link.name,
        mac: Option<Mac> = port.link.mac,
        mtu: u32 = port.link.mtu,
        up: bool = port.link.up,
        forwarding: bool = port.link.port_state == Some(BR_STATE_FORWARDING),
        owner: Option<&'static str> = match record {
            Some(_) => Some("netpipe"),
            None => port.port_has_netpipe_owner_mark().then_some("attachment"),
        },
        /// The addresses that `--take-address` moved from this port to the bridge.
        taken: Vec<IpNetwork> = addresses_moved_to_bridge(record.and_then(|record| record.moved.as_ref())),
    }
}

fn addresses_moved_to_bridge(moved: Option<&MovedNicConfig>) -> Vec<IpNetwork> {
    moved.into_iter().flat_map(|moved| &moved.addresses).map(|address| address.ip).collect()
}

const TABLE_HEADER: &str = "PORT MAC MTU STATE OWNER TAKEN";

impl BridgePortCommand {
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::List { .. } => true,
        }
    }

    /// Returns the port that `bridge port add` requests. Returns `None` for the other subcommands,
    /// or if the names cannot be resolved.
    pub fn requested_bridge_port_id(&self, ctx: &Context) -> Option<HookHostObjectId> {
        let Self::Add(BridgePortAddArgs { place: names, .. }) = self else {
            return None;
        };
        let (bridge, nic) =
            port::resolve_bridge_and_nic_names(ctx, &names.bridge, &names.nic).ok()?;
        Some(HookHostObjectId::Port { bridge, nic })
    }

    pub fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del { place: NicPortArgs { bridge, nic }, dry_run } => {
                let (bridge, nic) = port::resolve_bridge_and_nic_names(ctx, &bridge, &nic)?;
                if dry_run {
                    return out.print_dry_run_commands(port::dry_run_delete(ctx, &bridge, &nic));
                }

                let removed = port::delete(ctx, &bridge, &nic)?;
                netpipe_tenants::sync_routers_needed_by_bridge_vlans(ctx, &bridge);
                netpipe_tenants::sync_nat_with_host_routing(ctx);
                let description = format!("port {nic} of {bridge}");
                out.print_created_or_removed_status(
                    "removed",
                    removed,
                    json!({ "bridge": bridge, "name": nic }),
                    &description,
                );
            }
            Self::List { bridge } => {
                let ports = port::list(ctx, &ctx.canonical_link_name(&bridge)?)?;
                out.print_json_or_table(
                    TABLE_HEADER,
                    ports.iter().map(BridgePortView::from),
                    format_bridge_port_row,
                );
            }
        }
        Ok(())
    }
}

impl BridgePortAddArgs {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let (bridge, nic) =
            port::resolve_bridge_and_nic_names(ctx, &self.place.bridge, &self.place.nic)?;
        let has_taken_addresses = port::find_record(ctx, &bridge, &nic)?
            .is_some_and(|record| record.moved.is_some() && record.lifecycle.is_active());
        let request = NicPortAddRequest {
            bridge,
            nic,
            take_addresses: self.take_address || has_taken_addresses,
            confirm_seconds: self.confirm,
            check_firewall: !self.no_firewall,
        };
        if self.dry_run {
            return out.print_dry_run_commands(port::dry_run_add(ctx, &request));
        }

        let added = port::add(ctx, &request)?;
        // Addresses may have moved to the bridge, and netpipe's NAT enables forwarding on the links
        // that have an address.
        netpipe_tenants::sync_nat_with_host_routing(ctx);

        let NicPortAddRequest { bridge, nic, .. } = &request;
        let moved_addresses = addresses_moved_to_bridge(added.moved.as_ref());
        let routes: Vec<_> =
            added.moved.iter().flat_map(|moved| &moved.routes).map(ToString::to_string).collect();
        let view = json!({
            "bridge": bridge, "name": nic, "taken": moved_addresses,
            "routes": routes, "confirmed": added.confirmed_gateways,
        });
        out.print_created_or_removed_status(
            "made",
            added.created,
            view,
            &format!("port {nic} of {bridge}"),
        );

        if added.created && !moved_addresses.is_empty() {
            out.print_field("taken", comma_list_or_dash(&moved_addresses));
            out.print_field("routes", routes.len());
        }
        if !added.confirmed_gateways.is_empty() {
            out.print_field("confirmed", comma_list_or_dash(&added.confirmed_gateways));
        }
        Ok(())
    }
}

fn format_bridge_port_row(view: &BridgePortView<'_>) -> Vec<String> {
    let state = match (view.up, view.forwarding) {
        (false, _) => "down",
        (true, true) => "forwarding",
        (true, false) => "up",
    };
    vec![
        view.name.to_owned(),
        comma_list_or_dash(view.mac),
        view.mtu.to_string(),
        state.to_owned(),
        view.owner.unwrap_or("-").to_owned(),
        comma_list_or_dash(&view.taken),
    ]
}
