//! `netpipe tenant`

use clap::{Args, Subcommand};
use serde_json::json;

use super::output::{Output, columns};
use super::view::{AttachmentView, listed, view};
use super::{Run, network};
use crate::engines::docker::kept;
use crate::error::Result;
use crate::ops::attachment::stray;
use crate::ops::ipam::tenant;
use crate::ops::{Context, Purpose};
use crate::spec::{IfName, NetworkName, Publish, TenantName};

/// List, show, limit and remove tenants; `network add --tenant` makes one
#[derive(Debug, Subcommand)]
pub enum Tenant {
    /// List the tenants
    #[command(visible_alias = "ls")]
    List,
    /// Show a tenant's router, networks, containers and ports
    #[command(visible_alias = "inspect")]
    Show(Name),
    /// Change a tenant's limit on connections
    ///
    /// The limit counts the open connections from the tenant's containers to the outside, on each host. Connections
    /// within the tenant and to its published ports do not count.
    Set(Set),
    /// Remove a tenant with its networks and its router, if no container is on them
    #[command(visible_alias = "rm")]
    Del(Name),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The tenant
    tenant: TenantName,
}

#[derive(Debug, Args)]
pub struct Set {
    /// The tenant
    tenant: TenantName,
    /// The most connections, or `default`: 16384, or a quarter of the host's conntrack table if that is less
    #[arg(long, value_name = "N", value_parser = limit)]
    max_connections: Limit,
}

/// None for the default.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u32>);

fn limit(text: &str) -> Result<Limit, String> {
    const MOST: u32 = 4_000_000;
    match text.parse() {
        Ok(most @ 1..=MOST) => Ok(Limit(Some(most))),
        _ if text == "default" => Ok(Limit(None)),
        _ => Err(format!("give a number from 1 to {MOST}, or `default`")),
    }
}

view! {
    View of tenant: tenant::Tenant {
        name: &'a TenantName = &tenant.name,
        /// The router's network namespace.
        router: &'a str = &tenant.router,
        state: &'static str = if tenant.is_up { "up" } else if tenant.is_needed { "missing" } else { "idle" },
        uplink: Option<&'a IfName> = tenant.uplink.as_ref(),
        max_connections: u32 = tenant.max_connections,
        networks: Vec<network::View<'a>> = tenant.networks.iter().map(network::View::from).collect(),
        attachments: Vec<AttachmentView<'a>> = tenant.attachments.iter().map(AttachmentView::from).collect(),
        ports: Vec<&'a Publish> = tenant.attachments.iter().flat_map(|one| &one.publish).collect(),
    }
}

const HEAD: &str = "TENANT NETWORKS ATTACHMENTS PORTS UPLINK ROUTER STATE";

fn row(view: &View<'_>) -> Vec<String> {
    vec![
        view.name.to_string(),
        listed(view.networks.iter().map(network::View::name)),
        view.attachments.len().to_string(),
        view.ports
            .iter()
            .map(|one| usize::from(one.count))
            .sum::<usize>()
            .to_string(),
        listed(view.uplink),
        view.router.to_owned(),
        view.state.to_owned(),
    ]
}

impl Run for Tenant {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(!matches!(self, Self::Set(_) | Self::Del(_)))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::List => out.list(HEAD, tenant::list(ctx)?.iter().map(View::from), row),
            Self::Show(Name { tenant }) => show(&tenant::find(ctx, &tenant)?, out),
            Self::Set(Set {
                tenant,
                max_connections: Limit(most),
            }) => {
                tenant::set_limit(ctx, &tenant, most)?;
                let most = tenant::find(ctx, &tenant)?.max_connections;
                out.both(
                    &json!({ "name": tenant, "max_connections": most }),
                    &format!("set: tenant {tenant}, at most {most} connections"),
                );
            }
            Self::Del(Name { tenant }) => {
                stray::refuse_in(ctx, |_, spec| spec.tenant.as_ref() == Some(&tenant))?;
                let networks: Vec<NetworkName> = tenant::del(ctx, &tenant)?;
                kept::follow(ctx, &networks);
                let removed = !networks.is_empty();
                let line = match removed {
                    true => format!(
                        "removed: tenant {tenant}, with {}",
                        crate::spec::listed(&networks)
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

fn show(tenant: &tenant::Tenant, out: &Output) {
    let view = View::from(tenant);
    out.json(&view);
    out.table(&columns(HEAD), [row(&view)]);
    out.line("");
    let rows = tenant.networks.iter().map(|(name, spec)| {
        vec![
            name.to_string(),
            spec.bridge
                .as_ref()
                .map_or_else(|| "routed".into(), ToString::to_string),
            listed(spec.vlan),
            listed(&spec.subnets),
            listed(&spec.gateways),
            network::way_out(spec).to_owned(),
        ]
    });
    out.table(&columns("NETWORK LINK VLAN SUBNETS GATEWAYS OUTSIDE"), rows);
    if tenant.attachments.is_empty() {
        return;
    }
    out.line("");
    let rows = tenant.attachments.iter().map(|one| {
        vec![
            one.owner.target.to_string(),
            one.owner.ifname.to_string(),
            listed(&one.network),
            listed(one.own_addresses()),
            listed(&one.publish),
        ]
    });
    out.table(&columns("TARGET IFNAME NETWORK ADDRESSES PORTS"), rows);
}
