//! `netpipe tenant`

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use serde_json::json;

use super::view::{AttachmentView, view};
use super::{Run, network};
use netpipe_attach::stray;
use netpipe_base::Result;
use netpipe_console::output::{Output, columns};
use netpipe_context::{Context, Purpose};
use netpipe_engines::docker::kept;
use netpipe_observe::elsewhere::{self, OtherHost};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Exit, IfName, NetworkName, Publish, TenantName, commas};
use netpipe_tenants::ipam::tenant;

/// Manage tenants: isolated groups of networks, created by `network add`
#[derive(Debug, Subcommand)]
pub enum Tenant {
    /// List the tenants
    ///
    /// ATTACHMENTS and PORTS are totals for all hosts. STATE shows whether the tenant's router on
    /// this host is `up` or `missing`. In a fabric, a tenant without containers on this host is
    /// `elsewhere` if it has containers on other hosts, and `idle` otherwise.
    #[command(visible_alias = "ls")]
    List,
    /// Show a tenant's router and networks, and its containers, ports and access lists on all hosts
    #[command(visible_alias = "inspect")]
    Show(Name),
    /// Change a tenant's connection limit, or the exit for its outbound traffic
    ///
    /// The limit applies on each host to the open connections from the tenant's containers to
    /// external networks. Connections within the tenant and to its published ports do not count.
    ///
    /// A tenant with an exit reaches external networks only from that source address or through
    /// that interface. Changing the exit closes the tenant's outbound connections.
    Set(Set),
    /// Remove a tenant with its networks and its router, if no container is connected
    #[command(visible_alias = "rm")]
    Del(Name),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The name of the tenant
    tenant: TenantName,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true))]
pub struct Set {
    /// The name of the tenant
    tenant: TenantName,
    /// The maximum number of outbound connections, or `default`: 16384, or a quarter of the host's
    /// conntrack table if that is less
    #[arg(long, value_name = "N", value_parser = limit, group = "change")]
    max_connections: Option<Limit>,
    /// The source address or interface for the tenant's outbound traffic; repeatable for addresses
    #[arg(long, value_name = "ADDRESS|LINK", group = "change")]
    exit: Vec<Exit>,
    /// Remove the tenant's exit
    #[arg(long, group = "change")]
    no_exit: bool,
}

impl Set {
    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let name = &self.tenant;
        match self.max_connections {
            Some(Limit(most)) => tenant::set_limit(ctx, name, most)?,
            None => tenant::set_exit(ctx, name, Exit::joined(self.exit)?)?,
        }
        let tenant = tenant::find(ctx, name)?;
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
        out.both(&shown, &format!("set: tenant {name}, {change}"));
        Ok(())
    }
}

/// None for the default.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u32>);

fn limit(text: &str) -> Result<Limit, String> {
    const MOST: u32 = 4_000_000;
    match text.parse() {
        Ok(most @ 1..=MOST) => Ok(Limit(Some(most))),
        _ if text == "default" => Ok(Limit(None)),
        _ => Err(format!("specify a number from 1 to {MOST}, or `default`")),
    }
}

/// A tenant, with its attachments on other hosts.
struct Whole {
    here: tenant::Tenant,
    others: Vec<OtherHost>,
}

impl Whole {
    fn read(ctx: &Context, tenants: Vec<tenant::Tenant>) -> Result<Vec<Self>> {
        let whole = |here: tenant::Tenant| {
            let others = Vec::new();
            (here.name.clone(), Self { here, others })
        };
        let mut all: BTreeMap<_, _> = tenants.into_iter().map(whole).collect();
        let is_chosen =
            |it: &AttachmentRecord| it.tenant.as_ref().is_some_and(|it| all.contains_key(it));
        let hosts = elsewhere::hosts(ctx, is_chosen)?;
        elsewhere::warn_of_absent(ctx, &hosts);
        for host in hosts {
            for (name, part) in host.by_tenant() {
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

view! {
    View of whole: Whole where
        tenant = &whole.here;
    {
        name: &'a TenantName = &tenant.name,
        /// The router's network namespace.
        router: &'a str = &tenant.router,
        /// That of the router on this host.
        state: &'static str = state(tenant),
        uplink: Option<&'a IfName> = tenant.uplink.as_ref(),
        max_connections: u32 = tenant.max_connections,
        #[serde(skip_serializing_if = "Option::is_none")]
        exit: Option<&'a Exit> = tenant.exit.as_ref(),
        networks: Vec<network::View<'a>> = tenant.networks.iter().map(network::View::from).collect(),
        attachments: Vec<AttachmentView<'a>> = tenant.attachments.iter().map(AttachmentView::from).collect(),
        ports: Vec<&'a Publish> = tenant.attachments.iter().flat_map(|one| &one.publish).collect(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        other_hosts: Vec<HostView<'a>> = whole.others.iter().map(HostView::from).collect(),
    }
}

view! {
    HostView of other: OtherHost {
        host: &'a str = &other.name,
        agent: bool = other.has_agent,
        attachments: Vec<AttachmentView<'a>> = other.attachments.iter().map(AttachmentView::from).collect(),
        ports: Vec<&'a Publish> = other.attachments.iter().flat_map(|one| &one.publish).collect(),
    }
}

fn state(tenant: &tenant::Tenant) -> &'static str {
    match (tenant.is_up, tenant.is_needed) {
        (true, _) => "up",
        (false, true) => "missing",
        (false, false) => "idle",
    }
}

fn row(whole: &Whole) -> Vec<String> {
    let tenant = &whole.here;
    let ports = whole.attachments().flat_map(|one| &one.publish);
    let ports: usize = ports.map(|one| usize::from(one.count)).sum();
    let is_elsewhere = !tenant.is_up && !tenant.is_needed && !whole.others.is_empty();
    vec![
        tenant.name.to_string(),
        commas(tenant.networks.iter().map(|(name, _)| name)),
        whole.attachments().count().to_string(),
        ports.to_string(),
        commas(&tenant.uplink),
        tenant.router.clone(),
        if is_elsewhere {
            "elsewhere"
        } else {
            state(tenant)
        }
        .to_owned(),
    ]
}

/// A line for each tenant. EXIT is shown if a tenant has one, and HOSTS if another host has an attachment.
fn summary(all: &[Whole], out: &Output) {
    let mut head = columns("TENANT NETWORKS ATTACHMENTS PORTS UPLINK ROUTER STATE");
    let has_others = all.iter().any(|one| !one.others.is_empty());
    let has_exits = all.iter().any(|one| one.here.exit.is_some());
    head.extend(has_exits.then_some("EXIT"));
    head.extend(has_others.then_some("HOSTS"));
    let rows = all.iter().map(|one| {
        let hosts: BTreeSet<_> = one.attachments().map(|it| &it.owner.host).collect();
        let mut row = row(one);
        row.extend(has_exits.then(|| commas(&one.here.exit)));
        row.extend(has_others.then(|| commas(hosts)));
        row
    });
    out.table_sparing(&head, &["ROUTER", "UPLINK"], rows);
}

impl Run for Tenant {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(!matches!(self, Self::Set(_) | Self::Del(_)))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::List => {
                let all = Whole::read(ctx, tenant::list(ctx)?)?;
                out.json(&Vec::from_iter(all.iter().map(View::from)));
                summary(&all, out);
            }
            Self::Show(Name { tenant }) => {
                let found = Whole::read(ctx, vec![tenant::find(ctx, &tenant)?])?;
                found.iter().for_each(|whole| show(whole, out));
            }
            Self::Set(set) => set.run(ctx, out)?,
            Self::Del(Name { tenant }) => {
                stray::refuse_in(ctx, |_, spec| spec.tenant.as_ref() == Some(&tenant))?;
                let networks: Vec<NetworkName> = tenant::del(ctx, &tenant)?;
                kept::follow(ctx, &networks);
                let removed = !networks.is_empty();
                let line = match removed {
                    true => format!(
                        "removed: tenant {tenant}, with {}",
                        netpipe_spec::listed(&networks)
                    ),
                    false => format!("not there: tenant {tenant}"),
                };
                out.both(
                    &json!({ "name": tenant, "removed": removed, "networks": networks }),
                    &line,
                );
            }
        }
        Ok(())
    }
}

fn show(whole: &Whole, out: &Output) {
    out.json(&View::from(whole));
    summary(std::slice::from_ref(whole), out);
    out.line("");
    let rows = whole.here.networks.iter().map(|(name, spec)| {
        vec![
            name.to_string(),
            spec.bridge
                .as_ref()
                .map_or_else(|| "routed".into(), ToString::to_string),
            commas(spec.vlan),
            commas(&spec.subnets),
            commas(&spec.gateways),
            network::way_out(spec),
        ]
    });
    out.table(&columns("NETWORK LINK VLAN SUBNETS GATEWAYS OUTSIDE"), rows);
    if whole.attachments().next().is_some() {
        containers(whole, out);
    }
    access_lists(whole, out);
}

/// A row for each list of a network or a container. The list comes last, because it has spaces.
fn access_lists(whole: &Whole, out: &Output) {
    let networks = whole.here.networks.iter();
    let defaults =
        networks.map(|(name, spec)| ("(default)".to_owned(), name.to_string(), spec.lists()));
    let own = whole.attachments();
    let own = own.map(|one| {
        (
            one.owner.target.to_string(),
            commas(&one.network),
            one.lists(),
        )
    });
    let mut rows = Vec::new();
    for (target, network, lists) in defaults.chain(own) {
        for (key, text) in lists.texts() {
            rows.extend(text.map(|text| vec![target.clone(), network.clone(), key.into(), text]));
        }
    }
    if !rows.is_empty() {
        out.line("");
        out.table(&columns("TARGET NETWORK LIST ENTRIES"), rows);
    }
}

fn containers(whole: &Whole, out: &Output) {
    out.line("");
    let has_others = !whole.others.is_empty();
    let rows = whole.attachments().map(|one| {
        let mut row = vec![
            one.owner.target.to_string(),
            one.owner.ifname.to_string(),
            commas(&one.network),
            commas(one.own_addresses()),
            commas(&one.publish),
        ];
        row.extend(has_others.then(|| one.owner.host.clone()));
        row
    });
    let mut head = columns("TARGET IFNAME NETWORK ADDRESSES PORTS");
    head.extend(has_others.then_some("HOST"));
    let mut spare = vec!["IFNAME"];
    spare.extend((whole.here.networks.len() == 1).then_some("NETWORK"));
    out.table_sparing(&head, &spare, rows);
}
