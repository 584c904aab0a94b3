//! `netpipe tenant`

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use serde_json::json;

use super::output_view::{AttachmentView, define_json_view};
use super::{RunCommand, network};
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_console::output::{ConsolePrinter, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::remote_attachments::{self, RemoteHostAttachments};
use netpipe_plugins::docker::mirrored_network;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    IfName, NetworkName, PortMapping, TenantExitSelector, TenantName, comma_list_or_dash,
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
    /// Change a tenant's connection limit, or the exit for its outbound traffic
    ///
    /// The limit applies on each host to the open connections from the tenant's containers to
    /// external networks. Connections within the tenant and to its published ports do not count.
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

impl TenantSetArgs {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let name = &self.tenant;
        match self.max_connections {
            Some(ConnectionLimitArg(most)) => tenant::set_connection_limit(ctx, name, most)?,
            None => tenant::set_exit(ctx, name, TenantExitSelector::merge_all(self.exit)?)?,
        }
        let tenant = tenant::require_local_overview(ctx, name)?;
        let most = tenant.max_connections;
        let change = match (self.max_connections, &tenant.exit) {
            (Some(_), _) => format!("at most {most} connections"),
            (None, Some(exit)) => format!("exit {exit}"),
            (None, None) => "no exit".into(),
        };
        let mut shown = json!({ "name": name, "max_connections": most });
        if let Some(exit) = &tenant.exit {
            shown["exit"] = json!(exit);
        }
        out.print_json_or_line(&shown, &format!("set: tenant {name}, {change}"));
        Ok(())
    }
}

/// None for the default.
#[derive(Debug, Clone, Copy)]
struct ConnectionLimitArg(Option<u32>);

fn parse_connection_limit(text: &str) -> Result<ConnectionLimitArg, String> {
    const MAX_CONNECTION_LIMIT: u32 = 4_000_000;
    match text.parse() {
        Ok(most @ 1..=MAX_CONNECTION_LIMIT) => Ok(ConnectionLimitArg(Some(most))),
        _ if text == "default" => Ok(ConnectionLimitArg(None)),
        _ => Err(format!(
            "specify a number from 1 to {MAX_CONNECTION_LIMIT}, or `default`"
        )),
    }
}

/// A tenant, with its attachments on other hosts.
struct TenantAcrossHosts {
    here: tenant::LocalTenantOverview,
    others: Vec<RemoteHostAttachments>,
}

impl TenantAcrossHosts {
    fn read(ctx: &Context, tenants: Vec<tenant::LocalTenantOverview>) -> Result<Vec<Self>> {
        let whole = |here: tenant::LocalTenantOverview| {
            let others = Vec::new();
            (here.name.clone(), Self { here, others })
        };
        let mut all: BTreeMap<_, _> = tenants.into_iter().map(whole).collect();
        let is_chosen =
            |it: &AttachmentRecord| it.tenant.as_ref().is_some_and(|it| all.contains_key(it));
        let hosts = remote_attachments::list_by_host(ctx, is_chosen)?;
        remote_attachments::warn_of_missing_agents(ctx, &hosts);
        for host in hosts {
            for (name, part) in host.split_by_tenant() {
                all.entry(name).and_modify(|it| it.others.push(part));
            }
        }
        Ok(all.into_values().collect())
    }

    /// Those of all hosts, this host's first.
    fn attachments(&self) -> impl Iterator<Item = &AttachmentRecord> {
        let others = self.others.iter().flat_map(|host| &host.attachments);
        self.here.attachments.iter().chain(others)
    }
}

define_json_view! {
    TenantView of whole: TenantAcrossHosts where
        tenant = &whole.here;
    {
        name: &'a TenantName = &tenant.name,
        /// The router's network namespace.
        router: &'a str = &tenant.router,
        /// That of the router on this host.
        state: &'static str = router_state_label(tenant),
        uplink: Option<&'a IfName> = tenant.uplink.as_ref(),
        max_connections: u32 = tenant.max_connections,
        #[serde(skip_serializing_if = "Option::is_none")]
        exit: Option<&'a TenantExitSelector> = tenant.exit.as_ref(),
        networks: Vec<network::NetworkView<'a>> = tenant.networks.iter().map(network::NetworkView::from).collect(),
        attachments: Vec<AttachmentView<'a>> = tenant.attachments.iter().map(AttachmentView::from).collect(),
        ports: Vec<&'a PortMapping> = tenant.attachments.iter().flat_map(|one| &one.publish).collect(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        other_hosts: Vec<RemoteHostAttachmentsView<'a>> = whole.others.iter().map(RemoteHostAttachmentsView::from).collect(),
    }
}

define_json_view! {
    RemoteHostAttachmentsView of other: RemoteHostAttachments {
        host: &'a str = &other.name,
        agent: bool = other.has_agent,
        attachments: Vec<AttachmentView<'a>> = other.attachments.iter().map(AttachmentView::from).collect(),
        ports: Vec<&'a PortMapping> = other.attachments.iter().flat_map(|one| &one.publish).collect(),
    }
}

fn router_state_label(tenant: &tenant::LocalTenantOverview) -> &'static str {
    match (tenant.is_up, tenant.is_needed) {
        (true, _) => "up",
        (false, true) => "missing",
        (false, false) => "idle",
    }
}

fn format_table_row(whole: &TenantAcrossHosts) -> Vec<String> {
    let tenant = &whole.here;
    let ports = whole.attachments().flat_map(|one| &one.publish);
    let ports: usize = ports.map(|one| usize::from(one.count)).sum();
    let is_elsewhere = !tenant.is_up && !tenant.is_needed && !whole.others.is_empty();
    vec![
        tenant.name.to_string(),
        comma_list_or_dash(tenant.networks.iter().map(|(name, _)| name)),
        whole.attachments().count().to_string(),
        ports.to_string(),
        comma_list_or_dash(&tenant.uplink),
        tenant.router.clone(),
        if is_elsewhere {
            "elsewhere"
        } else {
            router_state_label(tenant)
        }
        .to_owned(),
    ]
}

/// A line for each tenant. EXIT is shown if a tenant has one, and HOSTS if another host has an attachment.
fn print_tenant_table(all: &[TenantAcrossHosts], out: &ConsolePrinter) {
    let mut head = split_column_names("TENANT NETWORKS ATTACHMENTS PORTS UPLINK ROUTER STATE");
    let has_others = all.iter().any(|one| !one.others.is_empty());
    let has_exits = all.iter().any(|one| one.here.exit.is_some());
    head.extend(has_exits.then_some("EXIT"));
    head.extend(has_others.then_some("HOSTS"));
    let rows = all.iter().map(|one| {
        let hosts: BTreeSet<_> = one.attachments().map(|it| &it.owner.host).collect();
        let mut row = format_table_row(one);
        row.extend(has_exits.then(|| comma_list_or_dash(&one.here.exit)));
        row.extend(has_others.then(|| comma_list_or_dash(hosts)));
        row
    });
    out.print_table_to_fit(&head, &["ROUTER", "UPLINK"], rows);
}

impl RunCommand for TenantCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(!matches!(self, Self::Set(_) | Self::Del(_)))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::List => {
                let all = TenantAcrossHosts::read(ctx, tenant::list_local_overviews(ctx)?)?;
                out.print_json(&Vec::from_iter(all.iter().map(TenantView::from)));
                print_tenant_table(&all, out);
            }
            Self::Show(TenantNameArg { tenant }) => {
                let found = TenantAcrossHosts::read(
                    ctx,
                    vec![tenant::require_local_overview(ctx, &tenant)?],
                )?;
                found
                    .iter()
                    .for_each(|whole| print_tenant_details(whole, out));
            }
            Self::Set(set) => set.run(ctx, out)?,
            Self::Del(TenantNameArg { tenant }) => {
                stray_links::refuse_network_removal_if_strays(ctx, |_, spec| {
                    spec.tenant.as_ref() == Some(&tenant)
                })?;
                let networks: Vec<NetworkName> = tenant::delete_with_all_networks(ctx, &tenant)?;
                mirrored_network::sync_changed_networks(ctx, &networks);
                let removed = !networks.is_empty();
                let line = if removed {
                    format!(
                        "removed: tenant {tenant}, with {}",
                        netpipe_spec::join_with_commas(&networks)
                    )
                } else {
                    format!("not there: tenant {tenant}")
                };
                out.print_json_or_line(
                    &json!({ "name": tenant, "removed": removed, "networks": networks }),
                    &line,
                );
            }
        }
        Ok(())
    }
}

fn print_tenant_details(whole: &TenantAcrossHosts, out: &ConsolePrinter) {
    out.print_json(&TenantView::from(whole));
    print_tenant_table(std::slice::from_ref(whole), out);
    out.print_line("");
    let rows = whole.here.networks.iter().map(|(name, spec)| {
        vec![
            name.to_string(),
            spec.bridge
                .as_ref()
                .map_or_else(|| "routed".into(), ToString::to_string),
            comma_list_or_dash(spec.vlan),
            comma_list_or_dash(&spec.subnets),
            comma_list_or_dash(&spec.gateways),
            network::format_nat_or_exit(spec),
        ]
    });
    out.print_table(
        &split_column_names("NETWORK LINK VLAN SUBNETS GATEWAYS OUTSIDE"),
        rows,
    );
    if whole.attachments().next().is_some() {
        print_tenant_attachment_table(whole, out);
    }
    print_access_lists(whole, out);
}

/// A row for each list of a network or a container. The list comes last, because it has spaces.
fn print_access_lists(whole: &TenantAcrossHosts, out: &ConsolePrinter) {
    let networks = whole.here.networks.iter();
    let defaults = networks.map(|(name, spec)| {
        (
            "(default)".to_owned(),
            name.to_string(),
            spec.default_access_lists(),
        )
    });
    let own = whole.attachments();
    let own = own.map(|one| {
        (
            one.owner.target.to_string(),
            comma_list_or_dash(&one.network),
            one.own_access_lists(),
        )
    });
    let mut rows = Vec::new();
    for (target, network, lists) in defaults.chain(own) {
        for (key, text) in lists.text_by_direction() {
            rows.extend(text.map(|text| vec![target.clone(), network.clone(), key.into(), text]));
        }
    }
    if !rows.is_empty() {
        out.print_line("");
        out.print_table(&split_column_names("TARGET NETWORK LIST ENTRIES"), rows);
    }
}

fn print_tenant_attachment_table(whole: &TenantAcrossHosts, out: &ConsolePrinter) {
    out.print_line("");
    let has_others = !whole.others.is_empty();
    let rows = whole.attachments().map(|one| {
        let mut row = vec![
            one.owner.target.to_string(),
            one.owner.ifname.to_string(),
            comma_list_or_dash(&one.network),
            comma_list_or_dash(one.static_and_leased_addresses()),
            comma_list_or_dash(&one.publish),
        ];
        row.extend(has_others.then(|| one.owner.host.clone()));
        row
    });
    let mut head = split_column_names("TARGET IFNAME NETWORK ADDRESSES PORTS");
    head.extend(has_others.then_some("HOST"));
    let mut spare = vec!["IFNAME"];
    spare.extend((whole.here.networks.len() == 1).then_some("NETWORK"));
    out.print_table_to_fit(&head, &spare, rows);
}
