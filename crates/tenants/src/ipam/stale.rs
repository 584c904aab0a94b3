//! The addresses that other hosts may still know under the names of earlier holders.
//!
//! A host's agent keeps the names in its routers current. While that agent is absent, a new container with a freed
//! address would pass the host's lists under its predecessor's name. So this host's agent notes which addresses
//! were taken when the other left, and `auto` avoids them. While all agents run, that costs one look for a file.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::File;
use netpipe_registry::fabric::Hosts;
use netpipe_registry::record::{NetworkRecord, encode};
use netpipe_registry::{found, keys};
use netpipe_spec::access::Who;
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_store::Contents;

type Addresses = BTreeMap<NetworkName, Vec<IpAddr>>;

/// The contents of [`File::Stale`], by absent host.
fn read(state_dir: &Path) -> BTreeMap<String, Addresses> {
    let read = || serde_json::from_str(&File::Stale.find(state_dir).ok()??).ok();
    read().unwrap_or_default()
}

/// The addresses of a network that `auto` should avoid.
pub fn addresses(ctx: &Context, name: &NetworkName, spec: &NetworkSpec) -> Vec<IpAddr> {
    if spec.tenant.is_none() || ctx.overlay().is_none() {
        return Vec::new();
    }
    let all = read(&ctx.state_dir).into_values();
    all.filter_map(|mut of_host| of_host.remove(name))
        .flatten()
        .collect()
}

/// Notes the addresses for each host that has lost its agent, and forgets those of hosts that are back or removed.
pub fn follow(state_dir: &Path, own: &str, all: &Contents) -> Result<()> {
    if !File::Membership.path(state_dir).exists() {
        return Ok(());
    }
    let before = read(state_dir);
    let hosts = Hosts::of(all.prefix(&keys::of_fabric())).0.into_keys();
    let absent = hosts.filter(|host| host != own && all.get(&keys::agent(host)).is_none());
    let noted = absent.map(|host| {
        let known = before.get(&host).cloned();
        let addresses = known.unwrap_or_else(|| known_to(&host, all));
        (host, addresses)
    });
    let now: BTreeMap<_, _> = noted.filter(|(_, found)| !found.is_empty()).collect();
    match now == before {
        true => Ok(()),
        false => File::Stale.write(state_dir, encode(&now)?),
    }
}

/// The taken addresses of each tenant in which a container of the host allows clients by name.
fn known_to(host: &str, all: &Contents) -> Addresses {
    let prefix = keys::networks();
    let networks = all.prefix(&prefix).filter_map(|(key, value)| {
        NetworkRecord::at(key, &value).map(|(name, record)| (name, record.spec))
    });
    let networks: BTreeMap<_, _> = networks.collect();
    let prefix = keys::attachments(host);
    let tenants = all.prefix(&prefix).filter_map(|(key, value)| {
        let record = found::read(key, &value).ok()?;
        let network = networks.get(record.network.as_ref()?)?;
        let entries = record.inbound_list(network)?.entries.iter();
        let mut clients = entries.flat_map(|entry| &entry.from);
        let has_name = clients.any(|client| matches!(client, Who::Name(_) | Who::Host));
        has_name.then_some(&network.tenant)
    });
    let tenants = Vec::from_iter(tenants);
    let taken = |name: &NetworkName| {
        let prefix = keys::addresses(name);
        let parsed = all.prefix(&prefix).map(|(key, _)| keys::parse_address(key));
        Vec::from_iter(parsed.flatten().map(|(_, ip)| ip))
    };
    let guarded = networks.iter();
    let guarded = guarded.filter(|(_, spec)| tenants.contains(&&spec.tenant));
    guarded
        .map(|(name, _)| (name.clone(), taken(name)))
        .collect()
}
