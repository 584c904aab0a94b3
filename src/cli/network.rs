//! `netpipe network`

use std::net::IpAddr;

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use serde_json::json;

use super::output::{Output, columns};
use super::view::{listed, view};
use super::{Run, by, ip};
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::ops::ipam::network;
use crate::spec::{self, AddressRange, IfName, NetworkName, NetworkSpec, VlanId};

/// Register networks: named subnets from which `auto` takes addresses
#[derive(Debug, Subcommand)]
pub enum Network {
    /// Register a network
    Add(Add),
    /// Remove a network without registered addresses
    Del(Name),
    /// List the networks
    List,
    /// Show a network, and the owners of its addresses
    Show(Name),
}

#[derive(Debug, Args)]
pub struct Name {
    /// The network
    name: NetworkName,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe network add lab --subnet 10.1.0.0/24 --gateway 10.1.0.1
  netpipe network add lab --subnet 10.1.0.0/24 --range 10.1.0.10-10.1.0.99 \\
      --exclude 10.1.0.50
  netpipe network add acme --bridge br0 --vlan 10 --subnet 10.0.0.0/24")]
pub struct Add {
    /// The network; without one, attachments use a network with the name of their link
    name: NetworkName,
    /// The bridge of the network
    #[arg(long)]
    bridge: Option<IfName>,
    /// The VLAN of attachments to `net:NAME`, untagged in the container
    #[arg(long, value_name = "N")]
    vlan: Option<VlanId>,
    /// A subnet; repeatable, such as one for IPv4 and one for IPv6
    #[arg(long = "subnet", value_name = "SUBNET", required = true)]
    #[arg(value_parser = by(spec::subnet), value_delimiter = ',')]
    subnets: Vec<IpNetwork>,
    /// The router of a subnet, which --default-route uses and `auto` never assigns; repeatable
    #[arg(long = "gateway", value_name = "IP", value_parser = by(spec::ip), value_delimiter = ',')]
    gateways: Vec<IpAddr>,
    /// Addresses that `auto` assigns, FIRST-LAST [default: the whole subnet]; repeatable
    #[arg(long = "range", value_name = "RANGE")]
    #[arg(value_delimiter = ',')]
    ranges: Vec<AddressRange>,
    /// Addresses that `auto` never assigns, FIRST-LAST or one; repeatable
    #[arg(long = "exclude", value_name = "RANGE")]
    #[arg(value_delimiter = ',')]
    exclude: Vec<AddressRange>,
}

view! {
    View of network: (NetworkName, NetworkSpec) {
        name: &'a NetworkName = &network.0,
        #[serde(flatten)]
        spec: &'a NetworkSpec = &network.1,
    }
}

impl Run for Network {
    fn only_reads(&self) -> bool {
        matches!(self, Self::List | Self::Show(_))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(add) => add.run(ctx, out)?,
            Self::Del(Name { name }) => {
                let removed = network::del(ctx, &name)?;
                let word = if removed { "forgotten" } else { "not there" };
                let shown = json!({ "name": name, "removed": removed });
                out.both(&shown, &format!("{word}: network {name}"));
            }
            Self::List => {
                let all = network::list(ctx)?;
                out.list(HEAD, all.iter().map(View::from), row);
            }
            Self::Show(Name { name }) => {
                let spec = network::find(ctx, &name)?.ok_or_else(|| {
                    Error::not_found(format!("there is no network `{name}`"))
                        .hint("see `netpipe network list`")
                })?;
                let taken = network::taken(ctx, Some(&name))?;
                let addresses: Vec<_> = taken.iter().map(ip::View::from).collect();
                let network = (name, spec);
                let view = View::from(&network);
                let mut all = json!(view);
                all["addresses"] = json!(addresses);
                out.json(&all);
                out.table(&columns(HEAD), [row(&view)]);
                if !addresses.is_empty() {
                    out.line("");
                    out.table(&columns(ip::HEAD), addresses.iter().map(ip::row));
                }
            }
        }
        Ok(())
    }
}

impl Add {
    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let spec = NetworkSpec {
            bridge: self.bridge,
            vlan: self.vlan,
            subnets: self.subnets,
            gateways: self.gateways,
            ranges: self.ranges,
            exclude: self.exclude,
            ..NetworkSpec::default()
        };
        let made = network::add(ctx, &self.name, spec)?;
        let word = if made { "registered" } else { "there already" };
        let shown = json!({ "name": self.name, "made": made });
        out.both(&shown, &format!("{word}: network {}", self.name));
        Ok(())
    }
}

const HEAD: &str = "NETWORK BRIDGE VLAN SUBNETS GATEWAYS RANGES EXCLUDED";

fn row(view: &View<'_>) -> Vec<String> {
    vec![
        view.name.to_string(),
        listed(&view.spec.bridge),
        listed(view.spec.vlan),
        listed(&view.spec.subnets),
        listed(&view.spec.gateways),
        listed(&view.spec.ranges),
        listed(&view.spec.exclude),
    ]
}
