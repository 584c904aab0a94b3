//! The `netpipe tenant` commands, which list, show, change and remove tenants.
//!
//! There is no `tenant add`, because a tenant is created along with its first network.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use serde_json::json;

use super::output_view::{AttachmentView, define_json_view};
use super::{RunCommand, network};
use netpipe_attach::change::recover;
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_console::output::{ConsolePrinter, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::remote_attachments::{self, RemoteHostAttachments};
use netpipe_plugins::docker::mirrored_network;
use netpipe_plugins::docker::network_removal::{RemovedObject, refuse_if_made_by_docker};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::options::clap_parser_from;
use netpipe_spec::{
    AccessLists, BytesPerSecond, IfName, NetworkName, NetworkSpec, PortMapping, TenantExitSelector,
    TenantName, comma_list_or_dash,
};
use netpipe_tenants::ipam::tenant;

/// Manage tenants: isolated groups of networks, created by `network add`
#[derive(Debug, Subcommand)]
pub enum TenantCommand {
    /// List the tenants
    ///
    /// ATTACHMENTS and PORTS are totals for all hosts. STATE shows whether the tenant's router on
    /// this host is `up` or `missing`. In a fabric, a tenant without containers on this host is
    /// `elsewhere` if it has containers on other hosts, and `idle` otherwise.
    #[command(visible_alias = "ls")]
    List,
    /// Show a tenant's router and networks, and its containers, ports and access lists on all hosts
    #[command(visible_alias = "inspect")]
    Show(TenantNameArg),
    /// Change a tenant's rate limit, its connection limit, or the exit for its outbound traffic
    ///
    /// Both limits apply on each host, and not within the tenant. The rate limits the traffic to and
    /// from external networks, also at published ports. The connection limit counts only the open
    /// connections from the tenant's containers to external networks.
    ///
    /// A tenant with an exit reaches external networks only from that source address or through
    /// that interface. Changing the exit closes the tenant's outbound connections.
    Set(TenantSetArgs),
    /// Remove a tenant with its networks and its router, if no container is connected
    #[command(visible_alias = "rm")]
    Del(TenantNameArg),
}

#[derive(Debug, Args)]
pub struct TenantNameArg {
    /// The name of the tenant
    tenant: TenantName,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true))]
pub struct TenantSetArgs {
    /// The name of the tenant
    tenant: TenantName,
    /// The bandwidth limit in each direction, such as `100mbit`, or `none`
    #[arg(long, value_name = "RATE", value_parser = clap_parser_from(parse_rate_limit), group = "change")]
    rate: Option<RateLimitArg>,
    /// The maximum number of outbound connections, or `default`: 16384, or a quarter of the host's
    /// conntrack table if that is less
    #[arg(long, value_name = "N", value_parser = parse_connection_limit, group = "change")]
    max_connections: Option<ConnectionLimitArg>,
    /// The source address or interface for the tenant's outbound traffic; repeatable for addresses
    #[arg(long, value_name = "ADDRESS|LINK", group = "change")]
    exit: Vec<TenantExitSelector>,
    /// Remove the tenant's exit
    #[arg(long, group = "change")]
    no_exit: bool,
}

impl RunCommand for TenantCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(!matches!(self, Self::Set(_) | Self::Del(_)))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::List => {
                let tenants =
                    TenantAcrossHosts::read(ctx, tenant::list_local_tenant_overviews(ctx)?)?;
                out.print_json(&Vec::from_iter(tenants.iter().map(TenantView::from)));
                print_tenant_table(&tenants, out);
            }
            Self::Show(TenantNameArg { tenant: name }) => {
                let overview = tenant::require_local_overview(ctx, &name)?;
                for tenant in TenantAcrossHosts::read(ctx, vec![overview])? {
                    print_tenant_details(&tenant, out);
                }
            }
            Self::Set(set) => set.run(ctx, out)?,
            Self::Del(TenantNameArg { tenant: name }) => delete_tenant(ctx, &name, out)?,
        }
        Ok(())
    }
}

impl TenantSetArgs {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let name = &self.tenant;
        // clap requires exactly one option of the group `change`. With `--no-exit`, `self.exit` is
        // empty, and merging it gives no exit.
        match (self.rate, self.max_connections) {
            (Some(RateLimitArg(rate)), _) => tenant::set_tenant_bandwidth_limit(ctx, name, rate)?,
            (_, Some(ConnectionLimitArg(limit))) => tenant::set_connection_limit(ctx, name, limit)?,
            (None, None) => tenant::set_exit(
                ctx,
                name,
                TenantExitSelector::merge_all_exit_selectors(self.exit)?,
            )?,
        }

        // Read the tenant back, so that the output has the values now in effect, such as the number
        // that `default` stands for.
        let overview = tenant::require_local_overview(ctx, name)?;
        let limit = overview.max_connections;
        let change = match (self.rate, self.max_connections, &overview.exit) {
            (Some(RateLimitArg(Some(rate))), ..) => format!("at most {rate} in each direction"),
            (Some(RateLimitArg(None)), ..) => "no rate limit".into(),
            (None, Some(_), _) => format!("at most {limit} connections"),
            (None, None, Some(exit)) => format!("exit {exit}"),
            (None, None, None) => "no exit".into(),
        };

        let mut view = json!({ "name": name, "max_connections": limit });
        if let Some(rate) = overview.rate {
            view["rate"] = json!(rate);
        }
        if let Some(exit) = &overview.exit {
            view["exit"] = json!(exit);
        }
        out.print_json_or_line(&view, &format!("set: tenant {name}, {change}"));
        Ok(())
    }
}

fn delete_tenant(ctx: &Context, tenant: &TenantName, out: &ConsolePrinter) -> Result<()> {
    refuse_if_made_by_docker(ctx, RemovedObject::Tenant(tenant))?;

    // A stray link is attached to a network but has no record. The removal would cut it off.
    let is_being_removed =
        |_: &NetworkName, spec: &NetworkSpec| spec.tenant.as_ref() == Some(tenant);
    stray_links::refuse_network_removal_if_strays(ctx, is_being_removed)?;
    recover::remove_attachments_of_gone_targets(ctx, is_being_removed)?;

    let networks: Vec<NetworkName> = tenant::delete_with_all_networks(ctx, tenant)?;
    mirrored_network::sync_changed_networks(ctx, &networks);

    // A tenant exists through its networks, so if no network was removed, there was no such tenant.
    let removed = !networks.is_empty();
    let line = if removed {
        format!("removed: tenant {tenant}, with {}", netpipe_spec::join_with_commas(&networks))
    } else {
        format!("not there: tenant {tenant}")
    };
    out.print_json_or_line(
        &json!({ "name": tenant, "removed": removed, "networks": networks }),
        &line,
    );
    Ok(())
}

/// The value of `--max-connections`. `None` selects the default limit.
#[derive(Debug, Clone, Copy)]
struct ConnectionLimitArg(Option<u32>);

fn parse_connection_limit(text: &str) -> Result<ConnectionLimitArg, String> {
    const MAX_CONNECTION_LIMIT: u32 = 4_000_000;
    match text.parse() {
        Ok(limit @ 1..=MAX_CONNECTION_LIMIT) => Ok(ConnectionLimitArg(Some(limit))),
        _ if text == "default" => Ok(ConnectionLimitArg(None)),
        _ => Err(format!("specify a number from 1 to {MAX_CONNECTION_LIMIT}, or `default`")),
    }
}

/// The value of `--rate`. `None` removes the limit.
#[derive(Debug, Clone, Copy)]
struct RateLimitArg(Option<BytesPerSecond>);

fn parse_rate_limit(text: &str) -> Result<RateLimitArg> {
    match text {
        "none" | "default" => Ok(RateLimitArg(None)),
        rate => Ok(RateLimitArg(Some(rate.parse()?))),
    }
}

/// A tenant's state on this host, together with its attachments on other hosts.
struct TenantAcrossHosts {
    local: tenant::LocalTenantOverview,
    remote_hosts: Vec<RemoteHostAttachments>,
}

impl TenantAcrossHosts {
    /// Adds the attachments on other hosts to each of `tenants`. Returns the tenants sorted by
    /// name.
    fn read(ctx: &Context, tenants: Vec<tenant::LocalTenantOverview>) -> Result<Vec<Self>> {
        let mut by_name = BTreeMap::new();
        for local in tenants {
            by_name.insert(local.name.clone(), Self { local, remote_hosts: Vec::new() });
        }

        let is_in_listed_tenant = |record: &AttachmentRecord| {
            record.tenant.as_ref().is_some_and(|name| by_name.contains_key(name))
        };
        let hosts = remote_attachments::list_by_host(ctx, is_in_listed_tenant)?;
        remote_attachments::warn_of_missing_agents(ctx, &hosts);

        for host in hosts {
            for (name, attachments) in host.split_by_tenant() {
                if let Some(tenant) = by_name.get_mut(&name) {
                    tenant.remote_hosts.push(attachments);
                }
            }
        }
        Ok(by_name.into_values().collect())
    }

    fn attachments(&self) -> impl Iterator<Item = &AttachmentRecord> {
        let remote = self.remote_hosts.iter().flat_map(|host| &host.attachments);
        self.local.attachments.iter().chain(remote)
    }
}

define_json_view! {
    TenantView of tenant: TenantAcrossHosts where
        local = &tenant.local;
    {
        name: &'a TenantName = &local.name,
        /// The name of the router's network namespace.
        router: &'a str = &local.router,
        /// The state of the tenant's router on this host: `up`, `missing` or `idle`.
        state: &'static str = router_state_label(local),
        /// The link that connects the router to the host.
        uplink: Option<&'a IfName> = local.uplink.as_ref(),
        max_connections: u32 = local.max_connections,
        #[serde(skip_serializing_if = "Option::is_none")]
        rate: Option<BytesPerSecond> = local.rate,
        #[serde(skip_serializing_if = "Option::is_none")]
        exit: Option<&'a TenantExitSelector> = local.exit.as_ref(),
        networks: Vec<network::NetworkView<'a>> = convert_to_json_views(&local.networks),
        attachments: Vec<AttachmentView<'a>> = convert_to_json_views(&local.attachments),
        ports: Vec<&'a PortMapping> = published_ports(&local.attachments),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        other_hosts: Vec<RemoteHostAttachmentsView<'a>> = convert_to_json_views(&tenant.remote_hosts),
    }
}

define_json_view! {
RemoteHostAttachmentsView of remote_host: RemoteHostAttachments {
    host: &'a str = &remote_host.name,
    /// Whether the host's agent is running.
    agent: bool = remote_host.has_agent,
            attachments: Vec<AttachmentView<'a>> = convert_to_json_views(&remote_host.attachments),
            ports: Vec<&'a PortMapping> = published_ports(&remote_host.attachments),
        }
    }

/// Converts each value into its view, the struct that defines its `--json` output.
fn convert_to_json_views<'a, T, View: From<&'a T>>(values: &'a [T]) -> Vec<View> {
    values.iter().map(View::from).collect()
}

fn published_ports(attachments: &[AttachmentRecord]) -> Vec<&PortMapping> {
    attachments.iter().flat_map(|record| &record.publish).collect()
}

/// Returns the state of the tenant's router on this host.
///
/// In a fabric, a host usually needs the router only while it runs the tenant's containers. So a
/// router that is not `up` is `missing` if this host needs it, and `idle` otherwise.
fn router_state_label(overview: &tenant::LocalTenantOverview) -> &'static str {
    if overview.is_up {
        "up"
    } else if overview.is_needed {
        "missing"
    } else {
        "idle"
    }
}

fn format_table_row(tenant: &TenantAcrossHosts) -> Vec<String> {
    let local = &tenant.local;
    // One mapping can publish a range of ports, and each port of the range is counted.
    let ports: usize = tenant
        .attachments()
        .flat_map(|record| &record.publish)
        .map(|mapping| usize::from(mapping.count))
        .sum();
    // This host neither has nor needs the router, because all of the tenant's containers run on
    // other hosts.
    let is_elsewhere = !local.is_up && !local.is_needed && !tenant.remote_hosts.is_empty();
    let state = if is_elsewhere { "elsewhere" } else { router_state_label(local) };

    vec![
        local.name.to_string(),
        comma_list_or_dash(local.networks.iter().map(|(name, _)| name)),
        tenant.attachments().count().to_string(),
        ports.to_string(),
        comma_list_or_dash(&local.uplink),
        local.router.clone(),
        state.to_owned(),
    ]
}

fn print_tenant_table(tenants: &[TenantAcrossHosts], out: &ConsolePrinter) {
    let mut header = split_column_names("TENANT NETWORKS ATTACHMENTS PORTS UPLINK ROUTER STATE");
    let has_remote_hosts = tenants.iter().any(|tenant| !tenant.remote_hosts.is_empty());
    let has_exits = tenants.iter().any(|tenant| tenant.local.exit.is_some());
    let has_rates = tenants.iter().any(|tenant| tenant.local.rate.is_some());
    if has_rates {
        header.push("RATE");
    }
    if has_exits {
        header.push("EXIT");
    }
    if has_remote_hosts {
        header.push("HOSTS");
    }

    let rows = tenants.iter().map(|tenant| {
        let hosts: BTreeSet<_> = tenant.attachments().map(|record| &record.owner.host).collect();
        let mut row = format_table_row(tenant);
        if has_rates {
            row.push(comma_list_or_dash(tenant.local.rate));
        }
        if has_exits {
            row.push(comma_list_or_dash(&tenant.local.exit));
        }
        if has_remote_hosts {
            row.push(comma_list_or_dash(hosts));
        }
        row
    });
    out.print_table_to_fit(&header, &["ROUTER", "UPLINK"], rows);
}

fn print_tenant_details(tenant: &TenantAcrossHosts, out: &ConsolePrinter) {
    out.print_json(&TenantView::from(tenant));
    print_tenant_table(std::slice::from_ref(tenant), out);
    out.print_line("");

    let networks = &tenant.local.networks;
    let has_vlans = networks.iter().any(|(_, spec)| spec.carried_by.is_some());
    let rows = networks.iter().map(|(name, spec)| {
        let link = match &spec.bridge {
            Some(bridge) => bridge.to_string(),
            None if spec.layer2 => "layer2".into(),
            None => "routed".into(),
        };
        let mut row = vec![
            name.to_string(),
            link,
            comma_list_or_dash(spec.vlan),
            comma_list_or_dash(&spec.subnets),
            comma_list_or_dash(&spec.gateways),
            network::format_nat_or_exit(spec),
        ];
        row.extend(has_vlans.then(|| comma_list_or_dash(spec.carried_by)));
        row
    });
    let mut header = split_column_names("NETWORK LINK VLAN SUBNETS GATEWAYS OUTSIDE");
    header.extend(has_vlans.then_some("CARRIER"));
    out.print_table(&header, rows);

    if tenant.attachments().next().is_some() {
        print_tenant_attachment_table(tenant, out);
    }
    print_access_lists(tenant, out);
}

/// Prints a row for each access list of the tenant's networks and containers. The entries are the
/// last column, because they contain spaces.
fn print_access_lists(tenant: &TenantAcrossHosts, out: &ConsolePrinter) {
    let mut rows = Vec::new();
    for (name, spec) in &tenant.local.networks {
        rows.extend(access_list_rows("(default)", &name.to_string(), &spec.default_access_lists()));
    }
    for record in tenant.attachments() {
        let target = record.owner.target.to_string();
        let network = comma_list_or_dash(&record.network);
        rows.extend(access_list_rows(&target, &network, &record.own_access_lists()));
    }

    if !rows.is_empty() {
        out.print_line("");
        out.print_table(&split_column_names("TARGET NETWORK LIST ENTRIES"), rows);
    }
}

fn access_list_rows(target: &str, network: &str, lists: &AccessLists) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for (direction, entries) in lists.format_access_list_per_direction() {
        if let Some(entries) = entries {
            rows.push(vec![target.into(), network.into(), direction.into(), entries]);
        }
    }
    rows
}

fn print_tenant_attachment_table(tenant: &TenantAcrossHosts, out: &ConsolePrinter) {
    out.print_line("");
    let has_remote_hosts = !tenant.remote_hosts.is_empty();
    let rows = tenant.attachments().map(|record| {
        let mut row = vec![
            record.owner.target.to_string(),
            record.owner.ifname.to_string(),
            comma_list_or_dash(&record.network),
            comma_list_or_dash(record.static_and_leased_addresses()),
            comma_list_or_dash(&record.publish),
        ];
        if has_remote_hosts {
            row.push(record.owner.host.clone());
        }
        row
    });

    let mut header = split_column_names("TARGET IFNAME NETWORK ADDRESSES PORTS");
    if has_remote_hosts {
        header.push("HOST");
    }
    let mut hideable = vec!["IFNAME"];
    if tenant.local.networks.len() == 1 {
        hideable.push("NETWORK");
    }
    out.print_table_to_fit(&header, &hideable, rows);
}
