//! The `netpipe bridge` commands, which manage Linux and Open vSwitch (OVS) bridges. Both kinds are
//! converted to a `BridgeView`, whose fields are also the `--json` output.

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde::Serialize;
use serde_json::json;

use super::output_view::define_json_view;
use super::port::BridgePortCommand;
use super::{RunCommand, exact_output, sidecar};
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::bridge::{
    self, BridgeAddOutcome, DesiredBridgeConfig, LinuxBridge, bridge_record, change, ovs_bridge,
};
use netpipe_host::ovs_port_owner::is_netpipe_bridge;
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_spec::topology::BridgeItem;
use netpipe_spec::{
    BridgeOptions, IfName, LinkKind, LinkSpec, Mac, VlanId, VlanProtocol, comma_list_or_dash,
    escape_and_truncate,
};
use netpipe_tenants::object_claims::{SharedObjectName, record_topology_or_command_as_user};
use netpipe_tenants::sync_nat_with_host_routing;
use netpipe_topology::apply::ExactObjectRequest;
use netpipe_topology::hooks::{HostObjectRequest, lock_hook_objects_if_recorded};

/// Create, remove and show Linux and Open vSwitch bridges
#[derive(Debug, Subcommand)]
pub enum BridgeCommand {
    /// Create or change a persistent bridge
    ///
    /// An existing bridge gets the options that you name, and keeps the others. --address and --port
    /// replace the whole list; `netpipe bridge port add` adds one port.
    #[command(visible_alias = "create")]
    Add(BridgeAddArgs),
    /// Remove a bridge that netpipe created; the interfaces that were its ports stay on the host
    #[command(visible_alias = "rm")]
    Del(BridgeNameArg),
    /// List the bridges of this host
    #[command(visible_alias = "ls")]
    List,
    /// Show a bridge and its ports
    #[command(visible_alias = "inspect")]
    Show(BridgeNameArg),
    #[command(subcommand)]
    Port(BridgePortCommand),
}

#[derive(Debug, Args)]
pub struct BridgeNameArg {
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
pub struct BridgeAddArgs {
    /// The name of the bridge; `ovs…` and `ovs:NAME` are Open vSwitch bridges
    name: LinkSpec,
    #[command(flatten)]
    options: BridgeOptions,
    /// Create or change; omitted options get their defaults
    ///
    /// Omitted addresses and --port interfaces are removed. Containers and tunnels stay attached.
    #[arg(long)]
    exact: bool,
    /// Print the equivalent iproute2 or ovs-vsctl commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

const TABLE_HEADER: &str = "BRIDGE KIND MAC MTU STATE OWNER VLANS ADDRESSES PORTS";

impl RunCommand for BridgeCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match self {
            Self::List | Self::Show(_) => true,
            Self::Add(add) => add.dry_run,
            Self::Del(_) => false,
            Self::Port(port) => port.is_read_only(),
        })
    }

    /// Returns the bridge or port that the command would add, so that a Compose hook can keep track
    /// of it.
    fn requested_objects(&self, ctx: &Context) -> Option<HostObjectRequest> {
        match self {
            Self::Add(add) => {
                Some(HostObjectRequest::Bridge(Box::new(add.to_topology_item(ctx).ok()?)))
            }
            // A port is not an object of its own, but a part of its bridge.
            Self::Port(port) => port.requested_bridge_port_id(ctx).map(HostObjectRequest::Part),
            _ => None,
        }
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del(BridgeNameArg { name }) => {
                // The user may have given one of the link's alternative names.
                let name = ctx.canonical_link_name(&name)?;
                let is_ovs = ovs_bridge::exists(ctx, &name)?;
                let removed = bridge::delete(ctx, &name, is_ovs)?;
                // NAT enables forwarding on the links that have an address, and the bridge may have
                // been one of them.
                sync_nat_with_host_routing(ctx);
                out.print_change_status_by_kind_and_name(
                    "removed",
                    removed,
                    "bridge",
                    name.as_str(),
                );
            }
            Self::List => {
                let linux_bridges = bridge::list(ctx)?;
                let ovs_bridges = list_ovs_bridges(ctx);
                let mut views: Vec<BridgeView<'_>> = linux_bridges.iter().map(Into::into).collect();
                views.extend(ovs_bridges.iter().map(BridgeView::from));
                out.print_json_or_table(TABLE_HEADER, views.into_iter(), format_table_row);
            }
            Self::Show(BridgeNameArg { name }) => {
                if ovs_bridge::exists(ctx, &name)? {
                    print_ovs_bridge(ctx, &name, out)?;
                } else {
                    print_linux_bridge(ctx, &name, out)?;
                }
            }
            Self::Port(port) => port.run(ctx, out)?,
        }
        Ok(())
    }
}

impl BridgeAddArgs {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let item = self.to_topology_item(ctx)?;
        let desired = DesiredBridgeConfig::from(&item);
        let _lock = if self.dry_run || sidecar::is_compose_hook() {
            None
        } else {
            lock_hook_objects_if_recorded(ctx, HookHostObjectId::Bridge(item.name.clone()))?
        };

        if self.exact {
            return self.apply_exact_bridge_config(ctx, item, &desired.name, out);
        }

        // A hook only adds, because other projects may share the bridge.
        let mut planned_change = None;
        if !sidecar::is_compose_hook()
            && let Some(merged) = change::fill_in_recorded_options_if_changing(ctx, &desired)?
            && let Some(planned) = change::reclaim_ips_and_plan_change(ctx, &merged)?
        {
            planned_change = Some((merged, planned));
        }

        let (outcome, differences) = match planned_change {
            Some((_, planned)) if self.dry_run => {
                return exact_output::print_planned_change(&planned.reasons, planned.commands, out);
            }
            None if self.dry_run => {
                return out.print_dry_run_commands(bridge::dry_run_add(ctx, &desired));
            }
            Some((merged, planned)) => {
                (change::create_or_reconfigure_bridge(ctx, &merged, || Ok(()))?, planned.reasons)
            }
            None => (bridge::add(ctx, &desired)?, Vec::new()),
        };
        // NAT enables forwarding on the links that have an address, which may now include the
        // bridge.
        sync_nat_with_host_routing(ctx);

        // Record that a command uses the bridge. While a topology file is being applied, the
        // topology is recorded as the user instead.
        let bridge_name = SharedObjectName::Bridge(desired.name.clone());
        record_topology_or_command_as_user(ctx, &[bridge_name])?;

        print_add_outcome(&desired.name, &outcome, &differences, out);
        Ok(())
    }

    fn apply_exact_bridge_config(
        &self,
        ctx: &Context,
        item: BridgeItem,
        name: &IfName,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let exact_request = ExactObjectRequest::for_bridge(ctx, item)?;
        if self.dry_run {
            return exact_output::print_dry_run(ctx, &exact_request, out);
        }

        let result = exact_request.apply(ctx)?;
        record_topology_or_command_as_user(ctx, &[SharedObjectName::Bridge(name.clone())])?;

        let view = json!({ "name": name });
        exact_output::print_bridge_or_tunnel_outcome(&result, view, &format!("bridge {name}"), out);
        Ok(())
    }

    /// Returns the requested bridge in the form of a topology file's entry, which is what
    /// `netpipe apply` and `--exact` work with.
    fn to_topology_item(&self, ctx: &Context) -> Result<BridgeItem> {
        let name = ctx.canonical_link_name(&self.name.name)?;
        let mut options = self.options.clone();
        // The item cannot tell whether these two options were named.
        if !self.exact
            && !sidecar::is_compose_hook()
            && let Ok(Some(record)) = bridge_record::find(ctx, &name)
            && let Some(recorded) = record.config
        {
            options.ovs |= recorded.ovs && self.name.kind.is_none();
            options.vlan_protocol = options.vlan_protocol.or(recorded.vlans);
        }

        Ok(BridgeItem { name, ..options.into_validated_topology_bridge(&self.name)? })
    }
}

fn print_add_outcome(
    name: &IfName,
    outcome: &BridgeAddOutcome,
    differences: &[String],
    out: &ConsolePrinter,
) {
    let BridgeAddOutcome { created, changes } = outcome;
    if changes.is_empty() && differences.is_empty() {
        // `"made"` is the JSON key of the `created` flag. The text output says "created" or "there
        // already".
        out.print_change_status_by_kind_and_name("made", *created, "bridge", name.as_str());
        return;
    }

    out.print_json_or_line(
        &json!({ "name": name, "made": created, "changes": changes }),
        &format!("changed: bridge {name}"),
    );
    for change in changes {
        out.print_line(&format!("  {change}"));
    }
    exact_output::print_corrected_differences(differences, out);
}

/// Lists the Open vSwitch bridges. If they cannot be read, warns and returns an empty list, so that
/// the Linux bridges are still shown.
fn list_ovs_bridges(ctx: &Context) -> Vec<ovs_bridge::OvsBridgeState> {
    if !ctx.has_ovs() {
        return Vec::new();
    }
    ovs_bridge::list(ctx).unwrap_or_else(|error| {
        ctx.warn(format!("Open vSwitch bridges are not listed: {error}"));
        Vec::new()
    })
}

fn format_table_row(view: &BridgeView<'_>) -> Vec<String> {
    vec![
        view.name.to_owned(),
        view.kind.to_string(),
        comma_list_or_dash(view.mac),
        view.mtu.to_string(),
        if view.up { "up" } else { "down" }.to_owned(),
        if view.owned { "netpipe" } else { "-" }.to_owned(),
        format_vlan_protocol(view),
        comma_list_or_dash(&view.addresses),
        comma_list_or_dash(&view.ports),
    ]
}

fn format_vlan_protocol(view: &BridgeView<'_>) -> String {
    comma_list_or_dash(view.vlan_filtering.then_some(view.vlan_protocol))
}

fn not_found_error(name: &IfName) -> Error {
    Error::not_found(format!("no such bridge: {name}")).with_hint("see `netpipe bridge list`")
}

fn print_linux_bridge(ctx: &Context, name: &IfName, out: &ConsolePrinter) -> Result<()> {
    let linux_bridge = bridge::find(ctx, name)?.ok_or_else(|| not_found_error(name))?;
    let view = BridgeView::from(&linux_bridge);
    out.print_json(&view);

    out.print_line(view.name);
    let state = if view.up { "up" } else { "down" };
    let stp_text = if view.stp { ", spanning tree" } else { "" };
    out.print_field("state", format!("{state}{stp_text}"));
    out.print_field("mac", comma_list_or_dash(view.mac));
    out.print_field("mtu", view.mtu);
    out.print_field("owner", if view.owned { "netpipe" } else { "-" });
    out.print_field("vlans", format_vlan_protocol(&view));
    out.print_field("addresses", comma_list_or_dash(&view.addresses));

    for port in &linux_bridge.ports {
        // A port's alias is shown in parentheses. On netpipe's own ports, the alias says what the
        // port belongs to.
        let alias = port.alias.as_deref().map(netpipe_spec::escape_and_truncate);
        let alias = alias.map_or_default(|alias| format!(" ({alias})"));
        out.print_field("port", format!("{}{alias}", port.name));
    }
    Ok(())
}

// Each line is `field: Type = value`. The macro defines the struct, and its conversion from
// `bridge: LinuxBridge`.
define_json_view! {
    BridgeView of bridge: LinuxBridge {
        name: &'a str = &bridge.link.name,
        kind: LinkKind = LinkKind::Bridge,
        mac: Option<Mac> = bridge.link.mac,
        mtu: u32 = bridge.link.mtu,
        up: bool = bridge.link.up,
        stp: bool = bridge.link.stp,
        owned: bool = bridge.is_owned_by_netpipe(),
        vlan_filtering: bool = bridge.link.vlan_filtering,
        vlan_protocol: VlanProtocol = bridge.link.vlan_protocol,
        default_pvid: Option<VlanId> = bridge.link.default_pvid,
        addresses: Vec<IpNetwork> = bridge.addresses.iter().map(|address| address.ip).collect(),
        ports: Vec<&'a str> = bridge.ports.iter().map(|port| port.name.as_str()).collect(),
                /// The additional fields of an OVS bridge. `None` for a Linux bridge.
                #[serde(flatten)]
                switch: Option<OvsBridgeView<'a>> = None,
    }
}

impl<'a> From<&'a ovs_bridge::OvsBridgeState> for BridgeView<'a> {
    fn from(state: &'a ovs_bridge::OvsBridgeState) -> Self {
        // An OVS bridge can be in the OVS database without having a link on the host. Such a bridge
        // is shown as down, with an MTU of 0.
        let link = state.link.as_ref();
        Self {
            name: &state.bridge.name,
            kind: LinkKind::Ovs,
            mac: link.and_then(|link| link.mac),
            mtu: link.map_or(0, |link| link.mtu),
            up: link.is_some_and(|link| link.up),
            stp: state.bridge.stp,
            owned: is_netpipe_bridge(&state.bridge),
            // Open vSwitch bridges always filter by VLAN.
            vlan_filtering: true,
            vlan_protocol: VlanProtocol::Dot1q,
            default_pvid: None,
            addresses: state.addresses.iter().map(|address| address.ip).collect(),
            ports: state.bridge.ports_except_local().map(|port| port.name.as_str()).collect(),
            switch: Some(state.into()),
        }
    }
}

define_json_view! {
    OvsBridgeView of state: ovs_bridge::OvsBridgeState {
        datapath: &'a str = if state.bridge.has_userspace_datapath() { "netdev" } else { "system" },
                port_details: Vec<OvsPortView<'a>> = build_ovs_port_views(state),
    }
}

#[derive(Debug, Serialize)]
struct OvsPortView<'a> {
    name: &'a str,
    /// The type of the port's interface, such as `vxlan`. Empty for an ordinary link.
    #[serde(rename = "type")]
    kind: &'a str,
    /// The VLAN of an access port.
    tag: Option<u16>,
    /// The VLANs of a trunk port.
    trunks: &'a [u16],
    /// Who created the port, as text for the user. `UNKNOWN_OWNER` if that is not known.
    owner: String,
    /// The name of the tool that created the port. `None` if the tool is netpipe or unknown.
    tool: Option<&'static str>,
    /// Whether the port's link no longer exists on the host, for example because its container has
    /// stopped.
    gone: bool,
    /// The error that Open vSwitch reports for the port's interface, if any.
    error: Option<&'a str>,
}

/// The text of `OvsPortOwner::Unknown`.
const UNKNOWN_OWNER: &str = "-";

/// Describes the bridge's ports, except its *local* port, which is the bridge's own link on the
/// host.
fn build_ovs_port_views(state: &ovs_bridge::OvsBridgeState) -> Vec<OvsPortView<'_>> {
    let mut views = Vec::new();
    // `state.owners` has one entry for each of these ports, in the same order.
    for (port, (owner, link_missing)) in state.bridge.ports_except_local().zip(&state.owners) {
        let interface = port.first_interface();
        views.push(OvsPortView {
            name: &port.name,
            kind: interface.map_or("", |interface| interface.kind.as_str()),
            tag: port.tag,
            trunks: &port.trunks,
            owner: owner.to_string(),
            tool: owner.foreign_tool_name(),
            gone: *link_missing,
            error: interface.and_then(|interface| interface.error.as_deref()),
        });
    }
    views
}

fn print_ovs_bridge(ctx: &Context, name: &IfName, out: &ConsolePrinter) -> Result<()> {
    let ovs_state = ovs_bridge::find(ctx, name)?.ok_or_else(|| not_found_error(name))?;
    let view = BridgeView::from(&ovs_state);
    out.print_json(&view);

    let details = OvsBridgeView::from(&ovs_state);
    let link = ovs_state.link.as_ref();
    let state = match link {
        None => "not on the host",
        Some(link) if link.up => "up",
        Some(_) => "down",
    };

    out.print_line(view.name);
    let kind = format!("Open vSwitch, datapath {}", details.datapath);
    out.print_field("kind", kind);
    out.print_field("state", state);
    out.print_field("mac", comma_list_or_dash(view.mac));
    out.print_field("mtu", comma_list_or_dash(link.map(|link| link.mtu)));
    out.print_field("owner", if view.owned { "netpipe" } else { "-" });
    out.print_field("addresses", comma_list_or_dash(&view.addresses));
    for port in &details.port_details {
        out.print_field("port", format_ovs_port(port));
    }
    Ok(())
}

fn format_ovs_port(port: &OvsPortView<'_>) -> String {
    let mut parts = Vec::new();
    if !port.kind.is_empty() {
        parts.push(escape_and_truncate(port.kind));
    }
    if let Some(tag) = port.tag {
        parts.push(format!("VLAN {tag}"));
    }
    // A trunk of VLAN 0 alone is a port without a VLAN.
    if port.trunks.iter().any(|id| *id != 0) {
        parts.push(format!("trunk {}", comma_list_or_dash(port.trunks)));
    }
    if port.owner != UNKNOWN_OWNER {
        parts.push(port.owner.clone());
    }
    if port.gone {
        parts.push("its link no longer exists".into());
    }
    if let Some(error) = port.error {
        parts.push(format!("error: {}", escape_and_truncate(error)));
    }

    if parts.is_empty() {
        escape_and_truncate(port.name)
    } else {
        format!("{} ({})", escape_and_truncate(port.name), parts.join("; "))
    }
}
