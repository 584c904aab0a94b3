//! `netpipe ip`

use std::net::IpAddr;

use clap::{Args, Subcommand};
use serde_json::json;

use super::output::Output;
use super::view::{listed, view};
use super::{Run, by};
use crate::error::{Error, Result};
use crate::ops::attachment::stray;
use crate::ops::ipam::network;
use crate::ops::{Context, Purpose};
use crate::registry::host_address::HostLink;
use crate::registry::note::Note;
use crate::registry::record::{AddressRecord, Owner};
use crate::spec::{self, MARK, NetworkName, shown};

/// Reserve, release and list addresses
#[derive(Debug, Subcommand)]
pub enum Ip {
    /// Reserve an address for attachments with --reserved
    Reserve {
        #[command(flatten)]
        address: Address,
        /// The purpose
        #[arg(long, value_parser = note)]
        note: Option<String>,
    },
    /// Release a reserved address; `detach` releases addresses in use
    Release(Address),
    /// List the registered addresses
    #[command(visible_alias = "ls")]
    List {
        /// Only addresses of this network
        network: Option<NetworkName>,
    },
}

#[derive(Debug, Args)]
pub struct Address {
    /// The network
    network: NetworkName,
    /// The address, without a prefix length
    #[arg(value_name = "IP", value_parser = by(spec::ip))]
    ip: IpAddr,
}

fn note(text: &str) -> std::result::Result<String, String> {
    if text.len() > 256 || text.chars().any(char::is_control) {
        return Err("a note is at most 256 bytes, without control characters".into());
    }
    if text.starts_with(MARK) {
        return Err(format!("a note that starts with `{MARK}` is netpipe's own"));
    }
    Ok(text.to_owned())
}

view! {
    pub(super) View of taken: (NetworkName, IpAddr, AddressRecord) {
        network: &'a NetworkName = &taken.0,
        address: IpAddr = taken.1,
        owner: Option<&'a Owner> = taken.2.owner.as_ref(),
        reserved: bool = taken.2.is_reservation(),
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
                let taken = network::taken(ctx, network.as_ref())?;
                out.list(HEAD, taken.iter().map(View::from), row);
            }
        }
        Ok(())
    }
}

pub(super) const HEAD: &str = "NETWORK ADDRESS OWNER NOTE";

pub(super) fn row(view: &View<'_>) -> Vec<String> {
    let owner = match (view.holder, view.owner, view.reserved) {
        (Some(link), ..) => format!("{}/{}:{}", shown(&link.host), link.kind.word(), link.name),
        (None, None, _) => "reserved".to_owned(),
        (None, Some(owner), true) => format!("{owner} (reserved)"),
        (None, Some(owner), false) => owner.to_string(),
    };
    let (network, ip) = (view.network.to_string(), view.address.to_string());
    let note = match view.note.map(Note::from) {
        Some(Note::Docker(_, holder)) if holder.name.is_empty() => {
            "a container of Docker".to_owned()
        }
        Some(Note::Docker(_, holder)) => format!("container {} of Docker", holder.name),
        _ => listed(view.note),
    };
    vec![network, ip, owner, note]
}
