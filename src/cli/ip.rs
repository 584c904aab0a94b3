//! `netpipe ip`

use std::net::IpAddr;

use clap::{Args, Subcommand};
use serde_json::json;

use super::Run;
use super::view::view;
use netpipe_attach::stray;
use netpipe_base::{Error, Result};
use netpipe_console::output::{Output, columns};
use netpipe_context::{Context, Purpose};
use netpipe_registry::host_address::HostLink;
use netpipe_registry::note::Note;
use netpipe_registry::record::{AddressRecord, Owner};
use netpipe_spec::options::by;
use netpipe_spec::{MARK, NetworkName, commas, shown};
use netpipe_tenants::ipam::network;

/// Reserve, release and list IP addresses
#[derive(Debug, Subcommand)]
pub enum Ip {
    /// Reserve an IP address, for later use with `attach --reserved`
    Reserve {
        #[command(flatten)]
        address: Address,
        /// A note on the purpose of the reservation
        #[arg(long, value_parser = note)]
        note: Option<String>,
    },
    /// Release a reserved IP address; use `detach` for an address that is in use
    Release(Address),
    /// List the registered IP addresses and their owners
    #[command(visible_alias = "ls")]
    List {
        /// List only the addresses of this network
        network: Option<NetworkName>,
    },
}

#[derive(Debug, Args)]
pub struct Address {
    /// The name of the network
    network: NetworkName,
    /// The address, without a prefix length
    #[arg(value_name = "IP", value_parser = by(netpipe_spec::ip))]
    ip: IpAddr,
}

fn note(text: &str) -> std::result::Result<String, String> {
    if text.len() > 256 || text.chars().any(char::is_control) {
        return Err("a note is at most 256 bytes, without control characters".into());
    }
    if text.starts_with(MARK) {
        return Err(format!(
            "notes that start with `{MARK}` are reserved for netpipe"
        ));
    }
    Ok(text.to_owned())
}

view! {
    pub(super) View of taken: (NetworkName, IpAddr, AddressRecord) {
        network: &'a NetworkName = &taken.0,
        address: IpAddr = taken.1,
        owner: Option<&'a Owner> = taken.2.owner.as_ref(),
        reserved: bool = taken.2.is_reservation(),
        #[serde(skip)]
        is_engines: bool = taken.2.is_engines(),
        #[serde(skip_serializing_if = "Option::is_none")]
        service: Option<&'a str> = taken.2.service(),
        note: Option<&'a str> = taken.2.note.as_deref(),
        #[serde(skip_serializing_if = "Option::is_none")]
        holder: Option<&'a HostLink> = taken.2.holder.as_ref(),
    }
}

impl Run for Ip {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(matches!(self, Self::List { .. }))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Reserve {
                address: Address { network, ip },
                note,
            } => {
                network::reserve(ctx, &network, ip, note.as_deref())?;
                let shown = json!({ "network": network, "address": ip });
                out.both(&shown, &format!("reserved: {ip} of {network}"));
            }
            Self::Release(Address { network, ip }) => {
                stray::refuse_engines(ctx, &network, ip)?;
                if !network::release(ctx, &network, ip)? {
                    return Err(Error::not_found(format!(
                        "{ip} of network `{network}` is not reserved"
                    ))
                    .hint(format!("see `netpipe ip list {network}`")));
                }
                let shown = json!({ "network": network, "address": ip });
                out.both(&shown, &format!("released: {ip} of {network}"));
            }
            Self::List { network } => {
                let taken = list_addresses(ctx, network.as_ref())?;
                let all: Vec<_> = taken.iter().map(View::from).collect();
                out.json(&all);
                table(&all, out);
            }
        }
        Ok(())
    }
}

/// The registered addresses. The store has those of a veth pair under one end; here each end has its own.
pub(super) fn list_addresses(
    ctx: &Context,
    network: Option<&NetworkName>,
) -> Result<Vec<(NetworkName, IpAddr, AddressRecord)>> {
    let mut taken = network::taken(ctx, network)?;
    let registry = ctx.registry()?;
    let near_ends = registry.list_veth_owners()?;

    for (_, ip, held) in &mut taken {
        if let Some(owner) = held.owner.as_mut().filter(|it| near_ends.contains(it))
            && let Ok(Some(record)) = registry.attachment(owner)
            && let Some(peer) = record.peer
            && peer.addresses.iter().any(|address| address.ip() == *ip)
        {
            *owner = peer.owner(&record.owner.host);
        }
    }
    Ok(taken)
}

/// The network of an address that is registered or is a gateway, and its owner in words.
pub(super) fn find_owner(ctx: &Context, ip: IpAddr) -> Result<Option<(NetworkName, String)>> {
    if let Some(found) = network::taken(ctx, None)?.iter().find(|it| it.1 == ip) {
        return Ok(Some((found.0.clone(), owner(&View::from(found)))));
    }
    let mut networks = ctx.registry()?.readable_networks()?.into_iter();
    let found = networks.find(|(_, spec)| spec.gateways.contains(&ip));
    Ok(found.map(|(name, _)| (name, "the network's gateway".to_owned())))
}

pub(super) fn table(all: &[View<'_>], out: &Output) {
    // OWNER names Docker's containers and services too.
    let is_spare = |note: &str| matches!(Note::from(note), Note::Docker(..) | Note::Service(_));
    let spare = all.iter().filter_map(|view| view.note).all(is_spare);
    let (head, spare) = (
        columns("NETWORK ADDRESS OWNER NOTE"),
        spare.then_some("NOTE"),
    );
    out.table_sparing(&head, spare.as_slice(), all.iter().map(row));
}

/// An engine's address is a reservation in the registry, but for its user it is simply a container's.
fn owner(view: &View<'_>) -> String {
    let note = view.note.map(Note::from);
    match (view.holder, view.owner, note) {
        (Some(link), ..) => format!("{}/{}:{}", shown(&link.host), link.kind.word(), link.name),
        (None, Some(owner), _) if view.reserved && !view.is_engines => {
            format!("{owner} (reserved)")
        }
        (None, Some(owner), _) => owner.to_string(),
        (None, None, Some(Note::Docker(host, holder))) => {
            let name = Some(holder.name.as_str()).filter(|name| !name.is_empty());
            let state = if holder.uses { "" } else { " (stopped)" };
            format!("{}/{}{state}", shown(host), name.unwrap_or("?"))
        }
        (None, None, Some(Note::Service(name))) => format!("service {}", shown(name)),
        (None, None, _) if view.is_engines => "container".to_owned(),
        (None, None, _) => "reserved".to_owned(),
    }
}

fn row(view: &View<'_>) -> Vec<String> {
    let (network, ip) = (view.network.to_string(), view.address.to_string());
    let note = match view.note.map(Note::from) {
        Some(Note::Docker(_, holder)) if holder.name.is_empty() => {
            "a container of Docker".to_owned()
        }
        Some(Note::Docker(_, holder)) => format!("container {} of Docker", holder.name),
        Some(Note::Service(_)) => commas(None::<&str>),
        _ => commas(view.note),
    };
    vec![network, ip, owner(view), note]
}
