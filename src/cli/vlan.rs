//! The `netpipe vlan` commands, which manage the VLANs of bridge ports.
//!
//! Unlike iproute2's `bridge vlan add`, a change is recorded, so that it can be restored after a
//! reboot.

use clap::{Args, Subcommand};
use serde_json::json;

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::vlan::{self, VlanChangeRequest, VlanListEntry, VlanOp};
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_spec::{IfName, VlanId, VlanSet, comma_list_or_dash};
use netpipe_topology::hooks::HostObjectRequest;

/// Manage the VLANs of bridge ports
///
/// Use this command for ports without an attachment, such as the network interface that leads to
/// other hosts, and for the host itself. `attach --vlan` and `--trunk` set the VLANs of
/// attachments. The first `vlan add` enables VLAN filtering on a bridge that netpipe created; on
/// other bridges, VLAN filtering must already be enabled. netpipe records the VLANs, and restores
/// them after a reboot.
#[derive(Debug, Subcommand)]
pub enum VlanCommand {
    /// Add VLANs to a bridge port
    #[command(visible_alias = "create")]
    Add(AddPortVlansArgs),
    /// Remove VLANs from a bridge port
    #[command(visible_alias = "rm")]
    Del(VlanDelArgs),
    /// List the VLANs of bridge ports
    #[command(visible_alias = "ls", alias = "show")]
    List {
        /// List only the ports of this bridge [default: all bridges with VLAN filtering]
        bridge: Option<IfName>,
    },
}

#[derive(Debug, Args)]
pub struct PortVlanChangeArgs {
    /// The name of the bridge
    bridge: IfName,
    /// The port, or the bridge's own name for the host itself
    port: IfName,
    /// The VLANs, such as 10,20-29
    #[arg(allow_hyphen_values = true)]
    vlans: VlanSet,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe vlan add br0 eth0 10,20-29
  netpipe vlan add br0 eth0 5 --pvid --untagged
  netpipe vlan add br0 br0 10")]
pub struct AddPortVlansArgs {
    #[command(flatten)]
    port: PortVlanChangeArgs,
    /// Put untagged frames from the port into this VLAN (PVID)
    #[arg(long)]
    pvid: bool,
    /// Send the frames of these VLANs without a tag
    #[arg(long)]
    untagged: bool,
}

#[derive(Debug, Args)]
pub struct VlanDelArgs {
    #[command(flatten)]
    port: PortVlanChangeArgs,
    /// Remove the PVID too, on a bridge that netpipe did not create
    #[arg(long)]
    pvid: bool,
}

define_json_view! {
    PortVlansView of entry: VlanListEntry where
        vlans = &entry.member.vlans,
        owner = entry.attachment.as_ref().map(|record| &record.owner);
    {
        bridge: &'a str = &entry.bridge.name,
        filtering: bool = entry.bridge.vlan_filtering,
        port: &'a str = &entry.member.name,
        /// Whether the entry describes the bridge's own interface (the host) rather than a port.
        own: bool = entry.member.is_bridge_itself(),
        vlans: VlanSet = vlans.all_vlans(),
        pvid: Option<VlanId> = vlans.pvid,
        untagged: &'a VlanSet = &vlans.untagged,
        /// The container or namespace that is attached through this port, or `None` if the port
        /// belongs to no attachment.
        target: Option<String> = owner.map(|owner| owner.target.to_string()),
        ifname: Option<&'a str> = owner.map(|owner| owner.ifname.as_str()),
    }
}

const TABLE_HEADER: &str = "BRIDGE PORT VLANS PVID UNTAGGED TARGET IFNAME";

impl RunCommand for VlanCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match self {
            Self::Add(add) => add.port.dry_run,
            Self::Del(del) => del.port.dry_run,
            Self::List { .. } => true,
        })
    }

    fn requested_objects(&self, ctx: &Context) -> Option<HostObjectRequest> {
        let Self::Add(AddPortVlansArgs { port, .. }) = self else {
            return None;
        };
        Some(HostObjectRequest::Part(HookHostObjectId::Vlans {
            bridge: ctx.canonical_link_name(&port.bridge).ok()?,
            port: ctx.canonical_link_name(&port.port).ok()?,
            ids: port.vlans.clone(),
        }))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => {
                // A port has a single PVID, the VLAN that its untagged frames are put into.
                if add.pvid && add.port.vlans.ids().nth(1).is_some() {
                    return Err(Error::usage("--pvid accepts only one VLAN")
                        .with_hint("add the other VLANs with a second command"));
                }
                change_port_vlans(ctx, out, VlanOp::Add, add.port, add.pvid, add.untagged)
            }
            Self::Del(del) => change_port_vlans(ctx, out, VlanOp::Del, del.port, del.pvid, false),
            Self::List { bridge } => {
                let entries = vlan::list(ctx, bridge.as_ref())?;
                out.print_json_or_table(
                    TABLE_HEADER,
                    entries.iter().map(PortVlansView::from),
                    format_table_row,
                );
                Ok(())
            }
        }
    }
}

fn change_port_vlans(
    ctx: &Context,
    out: &ConsolePrinter,
    op: VlanOp,
    port: PortVlanChangeArgs,
    pvid: bool,
    untagged: bool,
) -> Result<()> {
    let request = &VlanChangeRequest {
        bridge: ctx.canonical_link_name(&port.bridge)?,
        port: ctx.canonical_link_name(&port.port)?,
        vlans: port.vlans,
        pvid,
        untagged,
    };
    // The last argument of `vlan::change_port_vlans` selects a dry run.
    if port.dry_run {
        return out.print_dry_run_commands(vlan::change_port_vlans(ctx, op, request, true));
    }

    let change = || vlan::change_port_vlans(ctx, op, request, false);
    let commands = match op {
        VlanOp::Add => {
            let (bridge, vlans) = (&request.bridge, &request.vlans);
            netpipe_tenants::create_vlan_routers_then_add_vlans(ctx, bridge, vlans, change)?
        }
        VlanOp::Del => change()?,
    };
    let changed = !commands.is_empty();
    netpipe_tenants::sync_routers_needed_by_bridge_vlans(ctx, &request.bridge);

    let bridge = &request.bridge;
    let port = &request.port;
    let vlans = &request.vlans;
    let verb = match (op, changed) {
        (_, false) => "unchanged",
        (VlanOp::Add, true) => "added",
        (VlanOp::Del, true) => "removed",
    };
    let line = format!("{verb}: {port} of {bridge}, VLANs {vlans}");
    let view = json!({ "bridge": bridge, "port": port, "vlans": vlans, "changed": changed });
    out.print_json_or_line(&view, &line);
    Ok(())
}

fn format_table_row(view: &PortVlansView<'_>) -> Vec<String> {
    let format_set = |vlans: &VlanSet| {
        if vlans.is_empty() { "-".to_owned() } else { vlans.to_string() }
    };
    vec![
        view.bridge.to_owned(),
        view.port.to_owned(),
        format_set(&view.vlans),
        comma_list_or_dash(view.pvid),
        format_set(view.untagged),
        comma_list_or_dash(view.target.as_ref()),
        comma_list_or_dash(view.ifname),
    ]
}
