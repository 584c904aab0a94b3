//! The `netpipe tunnel` commands, which manage GRE, VXLAN and Geneve tunnels and their peers.
//!
//! `TunnelView` draws on three sources: netpipe's record, the kernel's link, and the port in Open
//! vSwitch (OVS). Any of them can be absent: a foreign tunnel has no record, and a recorded tunnel
//! may have been deleted by hand.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::output_view::define_json_view;
use super::{RunCommand, exact_output, sidecar};
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::tunnel::{self, TunnelListEntry, hosts};
use netpipe_registry::compose_hooks::HookHostObjectId;
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::options::clap_parser_from;
use netpipe_spec::{
    IfName, Mac, Trunk, TunnelEncapOptions, TunnelEncapParams, TunnelKind, TunnelLinkOptions,
    TunnelSpec, VlanId, comma_list_or_dash, escape_and_truncate,
};
use netpipe_tenants::object_claims::{
    ObjectUsageReader, ObjectUser, SharedObjectName, record_topology_or_command_as_user,
};
use netpipe_topology::apply::ExactObjectRequest;
use netpipe_topology::hooks::{
    HostObjectRequest, keep_peers_and_vlans_of_hooks, lock_hook_objects_if_recorded,
};

/// Connect hosts with GRE, VXLAN and Geneve tunnels
///
/// A tunnel for Ethernet frames becomes a bridge port, so containers on several hosts share a
/// subnet. A gre tunnel carries IP packets and routes between the hosts' subnets. The MTU fits the
/// path to the other host. The bridge's containers adopt this MTU. So does the bridge, if netpipe
/// created it and it has no NIC.
#[derive(Debug, Subcommand)]
pub enum TunnelCommand {
    #[command(visible_alias = "create")]
    Add(Box<TunnelAddArgs>),
    /// Remove a tunnel that netpipe created
    #[command(visible_alias = "rm")]
    Del {
        /// The name of the tunnel
        name: IfName,
        /// Print the equivalent iproute2 commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the tunnels of this host
    #[command(visible_alias = "ls")]
    List,
    /// Show the details of a tunnel
    #[command(visible_alias = "inspect")]
    Show(TunnelNameArg),
    #[command(subcommand)]
    Peer(TunnelPeerCommand),
}

#[derive(Debug, Args)]
pub struct TunnelNameArg {
    /// The name of the tunnel
    name: IfName,
}

const TABLE_HEADER: &str = "TUNNEL KIND LOCAL REMOTE ID MTU BRIDGE STATE OWNER";

impl RunCommand for TunnelCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(match self {
            Self::List | Self::Show(_) => true,
            Self::Add(add) => add.dry_run,
            Self::Del { dry_run, .. } => *dry_run,
            Self::Peer(peer) => matches!(peer, TunnelPeerCommand::List(_)),
        })
    }

    fn requested_objects(&self, _ctx: &Context) -> Option<HostObjectRequest> {
        match self {
            Self::Add(add) => Some(HostObjectRequest::Tunnel(Box::new(add.to_spec()))),
            Self::Peer(TunnelPeerCommand::Add(peer)) => {
                // A peer is not an object of its own, but a part of its tunnel.
                Some(HostObjectRequest::Part(HookHostObjectId::Peer {
                    tunnel: peer.name.clone(),
                    address: peer.host,
                }))
            }
            _ => None,
        }
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del { name, dry_run } => {
                if dry_run {
                    return out.print_dry_run_commands(tunnel::dry_run_delete(ctx, &name));
                }
                let removed =
                    netpipe_tenants::guarded_host_tunnel::delete_and_update_nat(ctx, &name)?;
                out.print_change_status_by_kind_and_name(
                    "removed",
                    removed,
                    "tunnel",
                    name.as_str(),
                );
            }
            Self::List => {
                let tunnels = tunnel::list_recorded_and_foreign(ctx)?;
                out.print_json_or_table(
                    TABLE_HEADER,
                    tunnels.iter().map(TunnelView::from),
                    format_table_row,
                );
            }
            Self::Show(TunnelNameArg { name }) => {
                let entry = tunnel::require_recorded_or_foreign_tunnel(ctx, &name)?;
                let view = TunnelView::from(&entry);
                out.print_json(&view);
                view.print_details(out);
            }
            Self::Peer(peer) => peer.run(ctx, out)?,
        }
        Ok(())
    }
}

/// Create or change a tunnel to one or several other hosts
///
/// Create the same tunnel on every host, with a --remote for each of the others. The tunnel stays
/// until you remove it; `netpipe check --repair` restores it after a reboot.
///
/// An existing tunnel gets the options that you name, and keeps the others. --remote and --trunk
/// replace the whole list, except for what the hooks of a Compose project request.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Kinds:
  gre        IP packets in GRE: routes join the hosts' subnets
  gretap     Ethernet frames in GRE: the hosts share a subnet
  ip6gretap  Ethernet frames in GRE, over IPv6 only
  vxlan      Ethernet frames in UDP, also to a multicast group
  geneve     Ethernet frames in UDP

Examples:
  netpipe tunnel add gretap gre1 --remote 192.0.2.2 --key 7 --bridge br0
  netpipe tunnel add vxlan vx10 --remote fd00::2 --vni 10 --bridge br0
  netpipe tunnel add vxlan vx11 --group 239.1.1.1 --dev eth0 --vni 11 \\
      --bridge br0
  netpipe tunnel add vxlan vx12 --local 192.0.2.1 --remote 192.0.2.2 \\
      --vni 12 --bridge ovs0
  netpipe tunnel add gre gre2 --remote 192.0.2.2 --address 10.255.0.1/30 \\
      --route 10.2.0.0/24
  # three hosts, and two tenants with a VLAN each
  netpipe tunnel add gretap wan --remote 192.0.2.2 --remote 192.0.2.3 --key 7 \\
      --bridge br0 --trunk 10,20
  # the third host has a new address
  netpipe tunnel add gretap wan --remote 192.0.2.2 --remote 192.0.2.4
  # two tenants, each with a key and a VLAN
  netpipe tunnel add gretap acme --remote 192.0.2.2 --key 7001 \\
      --bridge br0 --vlan 10
  netpipe tunnel add gretap emca --remote 192.0.2.2 --key 7002 \\
      --bridge br0 --vlan 20")]
pub struct TunnelAddArgs {
    /// The kind of tunnel: gre, gretap, ip6gretap, vxlan or geneve
    kind: TunnelKind,
    /// The name of the tunnel's interface on this host
    name: IfName,
    #[command(flatten)]
    ends: TunnelEncapOptions,
    #[command(flatten)]
    link: TunnelLinkOptions,
    /// Create or change; omitted options get their defaults
    ///
    /// Omitted peers and VLANs are removed, even those that Compose hooks have added. The bridge
    /// and its containers stay.
    #[arg(long)]
    exact: bool,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl TunnelAddArgs {
    fn to_spec(&self) -> TunnelSpec {
        let encap_options = self.ends.clone();
        let bridge_and_ip_options = self.link.clone();
        bridge_and_ip_options.merge_into_spec(encap_options.into_spec(self.kind, self.name.clone()))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let spec = self.to_spec();
        if sidecar::is_compose_hook() {
            self.add_or_change(ctx, hosts::update_request_to_current_host_ips(ctx, &spec)?, out)
        } else if self.dry_run {
            self.add_or_change(ctx, spec, out)
        } else {
            let peers = Vec::from_iter(spec.remotes());
            hosts::run_and_unbind_peer_ips_from_old_hosts(ctx, &self.name, &peers, || {
                self.add_or_change(ctx, spec, out)
            })
        }
    }

    fn add_or_change(
        &self,
        ctx: &Context,
        mut spec: TunnelSpec,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let _lock = if self.dry_run || sidecar::is_compose_hook() {
            None
        } else {
            lock_hook_objects_if_recorded(ctx, HookHostObjectId::Tunnel(spec.name.clone()))?
        };
        if self.exact {
            return self.apply_exact_tunnel_config(ctx, spec, out);
        }

        // An unreadable record is reported below.
        if let Ok(Some(record)) = ctx.registry()?.tunnel(&spec.name)
            && !record.is_unfinished()
        {
            spec = tunnel::keep_unnamed_options(ctx, &record, &spec)?;
            // A hook only adds, because other projects may share the tunnel.
            if !sidecar::is_compose_hook() {
                keep_peers_and_vlans_of_hooks(ctx, &record, &mut spec)?;
                if !tunnel::tunnel_matches_all_given_options(&record, &spec) {
                    self.apply_exact_tunnel_config(ctx, spec, out)?;
                    return warn_of_other_users_of_tunnel(ctx, &self.name);
                }
            }
        }

        if self.dry_run {
            return out.print_dry_run_commands(tunnel::dry_run_add(
                ctx,
                &spec,
                tunnel::ExistingTunnelPolicy::Respect,
            ));
        }

        let added =
            netpipe_tenants::guarded_host_tunnel::add_tunnel_with_container_drop_rules(ctx, &spec)?;

        // Record who needs the tunnel: the topology whose file is being applied, or else a plain
        // command.
        let tunnel_name = SharedObjectName::Tunnel(spec.name.clone());
        record_topology_or_command_as_user(ctx, &[tunnel_name])?;

        let view = json_of_added_tunnel(added.record);
        let description = format!("tunnel {}, MTU {}", spec.name, view["mtu"]);
        out.print_created_or_removed_status("made", added.changed, view, &description);
        Ok(())
    }

    fn apply_exact_tunnel_config(
        &self,
        ctx: &Context,
        spec: TunnelSpec,
        out: &ConsolePrinter,
    ) -> Result<()> {
        let name = spec.name.clone();
        let exact_request = ExactObjectRequest::for_tunnel(ctx, spec)?;
        if self.dry_run {
            return exact_output::print_dry_run(ctx, &exact_request, out);
        }

        let result = exact_request.apply(ctx)?;
        record_topology_or_command_as_user(ctx, &[SharedObjectName::Tunnel(name.clone())])?;

        let entry = tunnel::require_recorded_or_foreign_tunnel(ctx, &name)?;
        let view = json!(TunnelView::from(&entry));
        let description = format!("tunnel {name}, MTU {}", view["mtu"]);
        exact_output::print_bridge_or_tunnel_outcome(&result, view, &description, out);
        Ok(())
    }
}

/// Warns of the users whose records do not say which peers, VLANs and options they need.
fn warn_of_other_users_of_tunnel(ctx: &Context, name: &IfName) -> Result<()> {
    let tunnel = SharedObjectName::Tunnel(name.clone());
    let usage = ObjectUsageReader::new(ctx).read_usage(&tunnel)?;
    for user in usage.users_besides(&ObjectUser::Command) {
        ctx.warn(format!("the change of {tunnel} also concerns {user}"));
    }
    Ok(())
}

/// Builds the JSON of a tunnel that was just added from its record, without reading the tunnel back
/// from the kernel.
fn json_of_added_tunnel(record: TunnelRecord) -> serde_json::Value {
    let state = if record.is_waiting_for_absent_hosts() { "waiting" } else { "active" };
    let entry = TunnelListEntry { record: Some(record), kernel_tunnel: None, ovs_port: None };
    let mut view = json!(TunnelView::from(&entry));
    // An entry without kernel data would show the state `missing`.
    view["state"] = state.into();
    view
}

/// Manage the remote hosts of a tunnel
///
/// Each host's tunnel must list all other hosts, because no host forwards between its peers. The
/// tunnel sends a copy of each broadcast, and of each frame to an unknown MAC address, to every
/// listed host.
#[derive(Debug, Subcommand)]
pub enum TunnelPeerCommand {
    /// Add a remote host to a tunnel
    #[command(after_long_help = "\
Example:
  netpipe tunnel add vxlan vx10 --local 192.0.2.1 --vni 10 --bridge br0
  netpipe tunnel peer add vx10 192.0.2.2
  netpipe tunnel peer add vx10 192.0.2.3")]
    #[command(visible_alias = "create")]
    Add(TunnelPeerArgs),
    /// Remove a remote host from a tunnel
    #[command(visible_alias = "rm")]
    Del(TunnelPeerArgs),
    /// List the remote hosts of a tunnel
    #[command(visible_alias = "ls")]
    List(TunnelNameArg),
}

#[derive(Debug, Args)]
pub struct TunnelPeerArgs {
    /// The name of the tunnel
    name: IfName,
    /// The remote host's address on the underlying network
    #[arg(value_name = "IP", value_parser = clap_parser_from(netpipe_spec::parse_ip))]
    host: IpAddr,
}

impl TunnelPeerCommand {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(TunnelPeerArgs { name, host }) => {
                let add = |peer| netpipe_tenants::guarded_host_tunnel::add_peer(ctx, &name, &peer);
                let added = if sidecar::is_compose_hook() {
                    add(hosts::resolve_peer_ip_to_current_host(ctx, &name, host)?)?
                } else {
                    hosts::run_and_unbind_peer_ips_from_old_hosts(ctx, &name, &[host], || {
                        add(host.into())
                    })?
                };
                let peer = json!({ "name": name, "peer": host });
                out.print_created_or_removed_status(
                    "added",
                    added,
                    peer,
                    &format!("peer {host} of {name}"),
                );
            }
            Self::Del(TunnelPeerArgs { name, host }) => {
                let removed = netpipe_tenants::guarded_host_tunnel::delete_peer(ctx, &name, host)?;
                let peer = json!({ "name": name, "peer": host });
                out.print_created_or_removed_status(
                    "removed",
                    removed,
                    peer,
                    &format!("peer {host} of {name}"),
                );
            }
            Self::List(TunnelNameArg { name }) => print_peers(ctx, &name, out)?,
        }
        Ok(())
    }
}

fn print_peers(ctx: &Context, name: &IfName, out: &ConsolePrinter) -> Result<()> {
    let peers = tunnel::list_peers(ctx, name)?;

    // `remote` says whether the peer is the tunnel's `--remote` or `--group`. `there` says whether
    // the kernel or OVS currently sends to the peer.
    let views = peers.iter().map(|peer| {
        let mut view =
            json!({ "peer": peer.host, "remote": peer.is_default, "there": peer.is_live });
        if let Some(host) = &peer.follows {
            view["host"] = json!(host.name);
            view["absent"] = json!(host.absent);
        }
        view
    });
    out.print_json(&views.collect::<Vec<_>>());

    let has_hosts = peers.iter().any(|peer| peer.follows.is_some());
    let mut header = vec!["PEER", "KIND", "STATE"];
    header.extend(has_hosts.then_some("HOST"));
    let rows = peers.iter().map(|peer| {
        let kind = if peer.is_default { "remote" } else { "peer" };
        let state = match &peer.follows {
            Some(host) if host.absent => "absent",
            _ if peer.is_live => "active",
            _ => "missing",
        };
        let host = peer.follows.as_ref().map(|host| escape_and_truncate(&host.name));
        let mut row = vec![peer.host.to_string(), kind.to_owned(), state.to_owned()];
        row.extend(has_hosts.then(|| comma_list_or_dash(host)));
        row
    });
    out.print_table(&header, rows);
    Ok(())
}

define_json_view! {
TunnelView of listed: TunnelListEntry where
    ovs_port = listed.ovs_port.as_ref(),
    record = listed.record.as_ref(),
    link = listed.kernel_tunnel.as_ref().map(|tunnel| &tunnel.link),
    encap = encap_params_of_list_entry(listed),
    is_gre = encap.kind.is_gre();
{
    name: &'a str = listed.name(),
    kind: TunnelKind = encap.kind,
    local: Option<IpAddr> = encap.local,
    remote: Option<IpAddr> = encap.remote,
    // `encap.id` is the key of a GRE tunnel, and the VNI of any other kind of tunnel.
    key: Option<u32> = encap.id.filter(|_| is_gre),
    vni: Option<u32> = encap.id.filter(|_| !is_gre),
    port: Option<u16> = encap.port,
    dev: Option<&'a str> = record.and_then(|record| record.dev.as_ref().map(|dev| dev.as_str())),
    ttl: u8 = encap.ttl,
    tos: u8 = encap.tos,
    learning: bool = encap.learning,
    mtu: u32 = record
        .map(|record| record.mtu)
        .or(link.map(|link| link.mtu))
        .or(ovs_port.and_then(|port| port.mtu))
        .unwrap_or_default(),
    mac: Option<Mac> = match record {
        Some(record) => record.mac,
        None => link.and_then(|link| link.mac),
    },
    bridge: Option<&'a str> = record
        .and_then(|record| record.bridge.as_ref().map(|name| name.as_str()))
        .or(ovs_port.map(|port| port.bridge.as_str())),
    vlan: Option<VlanId> =
        record.and_then(|record| record.vlan).or(ovs_port.and_then(|port| port.vlan)),
    trunk: Option<Trunk> = record.and_then(|record| record.port_vlans()?.as_trunk()),
    addresses: &'a [IpNetwork] = record.map_or_default(|record| &*record.addresses),
    routes: &'a [IpNetwork] = record.map_or_default(|record| &*record.routes),
    peers: &'a [IpAddr] = record.map_or_default(|record| &*record.peers),
    /// `active`, `waiting`, `pending`, `removing` or `missing` for a recorded tunnel. `up` or `down` for a
    /// foreign tunnel, and for a finished one whose port exists in Open vSwitch.
            state: &'static str = state_label(listed),
            /// Whether netpipe created the tunnel.
            owned: bool = record.is_some() || ovs_port.is_some_and(|port| port.owned),
            /// Whether the tunnel is a port of Open vSwitch.
            switch: bool = ovs_port.is_some() || record.is_some_and(|record| record.ovs),
        }
    }

/// Returns the value of `TunnelView::state`.
///
/// - A recorded tunnel whose link exists, or that a command is changing, has its record's state,
///   such as `active`.
/// - A recorded tunnel with neither a link nor a port in Open vSwitch, as after `ip link del`, is
///   `missing`.
/// - Any other tunnel, foreign or in Open vSwitch, is `up` or `down`.
fn state_label(entry: &TunnelListEntry) -> &'static str {
    let link = entry.kernel_tunnel.as_ref().map(|tunnel| &tunnel.link);
    let ovs_port = entry.ovs_port.as_ref();

    if let Some(record) = &entry.record {
        // The record's own state applies if the link exists, or if a command is still creating or
        // removing the tunnel. Otherwise the tunnel is missing, unless it lives in Open vSwitch.
        if link.is_some() || record.is_unfinished() || record.is_waiting_for_absent_hosts() {
            return record.state_label();
        }
        if ovs_port.is_none() {
            return "missing";
        }
    }

    let link_is_up = link.is_some_and(|link| link.up);
    let ovs_port_works = ovs_port.is_some_and(|port| port.error.is_none());
    if link_is_up || ovs_port_works { "up" } else { "down" }
}

fn encap_params_of_list_entry(entry: &TunnelListEntry) -> &TunnelEncapParams {
    if let Some(ovs_port) = &entry.ovs_port {
        &ovs_port.encap
    } else if let Some(record) = &entry.record {
        &record.encap
    } else if let Some(kernel_tunnel) = &entry.kernel_tunnel {
        &kernel_tunnel.encap
    } else {
        &PLACEHOLDER_ENCAP
    }
}

/// The fallback for a list entry that has no record, no kernel link and no Open vSwitch port.
const PLACEHOLDER_ENCAP: TunnelEncapParams =
    netpipe_sys::tunnel::empty_encap_params(TunnelKind::Gre);

/// The TTL setting that makes a tunnel copy the TTL of the inner packet.
const INHERIT_TTL: u8 = 0;
/// The TOS setting that makes a tunnel copy the TOS of the inner packet.
const INHERIT_TOS: u8 = 1;

fn format_number_or_inherit_keyword(number: u8, inherit_value: u8) -> String {
    if number == inherit_value { "inherit".to_owned() } else { number.to_string() }
}

impl TunnelView<'_> {
    fn print_details(&self, out: &ConsolePrinter) {
        out.print_line(self.name);
        out.print_field("kind", self.kind);
        out.print_field("state", self.state);
        out.print_field("local", comma_list_or_dash(self.local));
        out.print_field("remote", comma_list_or_dash(self.remote));
        if self.kind.is_gre() {
            out.print_field("key", comma_list_or_dash(self.key));
        } else {
            out.print_field("vni", comma_list_or_dash(self.vni));
            out.print_field("port", comma_list_or_dash(self.port));
        }

        out.print_field("dev", comma_list_or_dash(self.dev));
        out.print_field("ttl", format_number_or_inherit_keyword(self.ttl, INHERIT_TTL));
        out.print_field("tos", format_number_or_inherit_keyword(self.tos, INHERIT_TOS));
        if self.kind == TunnelKind::Vxlan {
            out.print_field("learning", if self.learning { "on" } else { "off" });
        }
        if self.kind == TunnelKind::Vxlan || !self.peers.is_empty() {
            out.print_field("peers", comma_list_or_dash(self.peers));
        }

        out.print_field("mtu", self.mtu);
        out.print_field("mac", comma_list_or_dash(self.mac));
        out.print_field("bridge", comma_list_or_dash(self.bridge));
        out.print_field("vlan", comma_list_or_dash(self.vlan));
        out.print_field("trunk", comma_list_or_dash(&self.trunk));
        out.print_field("addresses", comma_list_or_dash(self.addresses));
        out.print_field("routes", comma_list_or_dash(self.routes));
        out.print_field("owner", if self.owned { "netpipe" } else { "-" });
    }
}

/// Returns the cells under `TABLE_HEADER`. The peers of a VXLAN tunnel appear only in `tunnel show`
/// and `tunnel peer list`.
fn format_table_row(view: &TunnelView<'_>) -> Vec<String> {
    let mut remotes = Vec::from_iter(view.remote);
    if view.kind != TunnelKind::Vxlan {
        remotes.extend_from_slice(view.peers);
    }

    vec![
        view.name.to_owned(),
        view.kind.to_string(),
        comma_list_or_dash(view.local),
        comma_list_or_dash(remotes),
        comma_list_or_dash(view.key.or(view.vni)),
        view.mtu.to_string(),
        comma_list_or_dash(view.bridge),
        view.state.to_owned(),
        if view.owned { "netpipe" } else { "-" }.to_owned(),
    ]
}
