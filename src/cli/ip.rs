//! The `netpipe ip` commands, which reserve, release and list addresses.
//!
//! A record names the owner of an address in one of three ways, checked in this order:
//!
//! - `host_link` (`holder` in the output) names a link of the host itself, such as a bridge.
//! - `owner` names an attachment, which is a container's interface. The address may be reserved
//!   too.
//! - Otherwise the address is a reservation, and its note may tell more. A note is usually the
//!   user's free text, but netpipe also stores the addresses of Docker containers and of services
//!   as reservations, with notes that `ReservationNote` parses.

use std::net::IpAddr;

use clap::{Args, Subcommand};
use serde_json::json;

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_attach::stray_links;
use netpipe_base::{Error, Result, command};
use netpipe_console::output::{ConsolePrinter, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_registry::Registry;
use netpipe_registry::host_address::HostLinkId;
use netpipe_registry::record::{AddressRecord, AttachmentId};
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::options::clap_parser_from;
use netpipe_spec::{NetworkName, OWNER_MARK_PREFIX, comma_list_or_dash, escape_and_truncate};
use netpipe_tenants::ipam::network;

/// Reserve, release and list IP addresses
#[derive(Debug, Subcommand)]
pub enum IpReservationCommand {
    /// Reserve an IP address, for later use with `attach --reserved`
    Reserve {
        #[command(flatten)]
        address: NetworkScopedIpArgs,
        /// A note on the purpose of the reservation
        #[arg(long, value_parser = parse_reservation_note)]
        note: Option<String>,
    },
    /// Release a reserved IP address; use `detach` for an address that is in use
    Release(NetworkScopedIpArgs),
    /// List the registered IP addresses and their owners
    #[command(visible_alias = "ls")]
    List {
        /// List only the addresses of this network
        network: Option<NetworkName>,
    },
}

#[derive(Debug, Args)]
pub struct NetworkScopedIpArgs {
    /// The name of the network
    network: NetworkName,
    /// The address, without a prefix length
    #[arg(value_name = "IP", value_parser = clap_parser_from(netpipe_spec::parse_ip))]
    ip: IpAddr,
}

const MAX_NOTE_BYTES: usize = 256;

fn parse_reservation_note(text: &str) -> std::result::Result<String, String> {
    if text.len() > MAX_NOTE_BYTES || text.chars().any(char::is_control) {
        return Err("a note is at most 256 bytes, without control characters".into());
    }
    // netpipe recognises its own reservations by this prefix, so a user's note must not imitate it.
    if text.starts_with(OWNER_MARK_PREFIX) {
        return Err(format!(
            "notes that start with `{OWNER_MARK_PREFIX}` are reserved for netpipe"
        ));
    }
    Ok(text.to_owned())
}

pub(super) struct AllocatedAddress {
    network: NetworkName,
    ip: IpAddr,
    record: AddressRecord,
}

// The `--json` form of an address. Each line is `field: Type = value`, and `where` names an
// expression that several fields share.
define_json_view! {
    pub(super) RegisteredAddressView of allocation: AllocatedAddress where
        record = &allocation.record;
    {
        network: &'a NetworkName = &allocation.network,
        address: IpAddr = allocation.ip,
        /// The attachment that has the address.
        owner: Option<&'a AttachmentId> = record.owner.as_ref(),
        reserved: bool = record.is_reservation(),
        /// Whether a container engine made the reservation.
        #[serde(skip)]
        reserved_by_engine: bool = record.is_engine_reservation(),
        #[serde(skip_serializing_if = "Option::is_none")]
        service: Option<&'a str> = record.service_name(),
        note: Option<&'a str> = record.note.as_deref(),
        /// The host's own link, such as a bridge, that has the address.
        #[serde(skip_serializing_if = "Option::is_none")]
        holder: Option<&'a HostLinkId> = record.host_link.as_ref(),
    }
}

impl RunCommand for IpReservationCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(matches!(self, Self::List { .. }))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Reserve { address: NetworkScopedIpArgs { network, ip }, note } => {
                network::reserve_address(ctx, &network, ip, note.as_deref())?;
                let view = json!({ "network": network, "address": ip });
                out.print_json_or_line(&view, &format!("reserved: {ip} of {network}"));
            }
            Self::Release(NetworkScopedIpArgs { network, ip }) => {
                // A container engine's addresses are stored as reservations too, and must not be
                // released while in use.
                stray_links::reject_ip_in_use_by_engine(ctx, &network, ip)?;
                if !network::release_reserved_address(ctx, &network, ip)? {
                    return Err(Error::not_found(format!(
                        "{ip} of network `{network}` is not reserved"
                    ))
                    .with_hint(format!("see `{}`", command!("netpipe ip list", network))));
                }
                let view = json!({ "network": network, "address": ip });
                out.print_json_or_line(&view, &format!("released: {ip} of {network}"));
            }
            Self::List { network } => {
                let allocations = read_allocated_ips_with_owners(ctx, network.as_ref())?;
                let views: Vec<_> = allocations.iter().map(RegisteredAddressView::from).collect();
                out.print_json(&views);
                print_address_table(&views, out);
            }
        }
        Ok(())
    }
}

/// Returns the allocated addresses with their owners.
///
/// The store records all addresses of a veth pair under one end. Unlike `read_allocations`, this
/// function attributes each address to the end that has it.
pub(super) fn read_allocated_ips_with_owners(
    ctx: &Context,
    network: Option<&NetworkName>,
) -> Result<Vec<AllocatedAddress>> {
    let mut allocations = read_allocations(ctx, network)?;
    let registry = ctx.registry()?;
    let veth_owners = registry.list_veth_pair_attachment_ids()?;

    for AllocatedAddress { ip, record, .. } in &mut allocations {
        let Some(owner) = &record.owner else {
            continue;
        };
        if veth_owners.contains(owner)
            && let Some(peer) = find_veth_peer_with_ip(&registry, owner, *ip)
        {
            record.owner = Some(peer);
        }
    }
    Ok(allocations)
}

fn read_allocations(ctx: &Context, network: Option<&NetworkName>) -> Result<Vec<AllocatedAddress>> {
    let mut allocations = Vec::new();
    for (network, ip, record) in network::list_allocated_addresses(ctx, network)? {
        allocations.push(AllocatedAddress { network, ip, record });
    }
    Ok(allocations)
}

/// Returns the other end of the veth pair that is recorded under `owner`, if that end has `ip`.
fn find_veth_peer_with_ip(
    registry: &Registry<'_>,
    owner: &AttachmentId,
    ip: IpAddr,
) -> Option<AttachmentId> {
    let Ok(Some(attachment)) = registry.attachment(owner) else {
        return None;
    };
    let peer = attachment.peer?;
    let has_ip = peer.addresses.iter().any(|address| address.ip() == ip);
    has_ip.then(|| peer.attachment_id(&attachment.owner.host))
}

/// Returns the network of an allocated or gateway address, and a description of the address's
/// owner. Returns `None` if `ip` is neither.
pub(super) fn find_address_owner(
    ctx: &Context,
    ip: IpAddr,
) -> Result<Option<(NetworkName, String)>> {
    let any_network = None;
    let allocations = read_allocations(ctx, any_network)?;
    if let Some(allocation) = allocations.iter().find(|allocation| allocation.ip == ip) {
        let owner = format_address_owner(&RegisteredAddressView::from(allocation));
        return Ok(Some((allocation.network.clone(), owner)));
    }

    let gateway_network = ctx
        .registry()?
        .list_decodable_networks()?
        .into_iter()
        .find(|(_, spec)| spec.gateways.contains(&ip));
    Ok(gateway_network.map(|(name, _)| (name, "the network's gateway".to_owned())))
}

pub(super) fn print_address_table(views: &[RegisteredAddressView<'_>], out: &ConsolePrinter) {
    // A narrow terminal may hide the NOTE column if the notes only name Docker containers and
    // services, because the OWNER column shows those too.
    let repeats_owner = |note: &str| {
        matches!(
            ReservationNote::from(note),
            ReservationNote::Docker(..) | ReservationNote::Service(_)
        )
    };
    let notes_are_redundant = views.iter().filter_map(|view| view.note).all(repeats_owner);

    let header = split_column_names("NETWORK ADDRESS OWNER NOTE");
    let hideable = notes_are_redundant.then_some("NOTE");
    out.print_table_to_fit(&header, hideable.as_slice(), views.iter().map(format_table_row));
}

/// Describes an address's owner. An address that a container engine allocated is stored as a
/// reservation, but is shown as the container's address.
fn format_address_owner(view: &RegisteredAddressView<'_>) -> String {
    if let Some(link) = view.holder {
        return format!("{}/{}:{}", escape_and_truncate(&link.host), link.kind.as_str(), link.name);
    }
    if let Some(owner) = view.owner {
        let reserved_by_user = view.reserved && !view.reserved_by_engine;
        return if reserved_by_user { format!("{owner} (reserved)") } else { owner.to_string() };
    }

    match view.note.map(ReservationNote::from) {
        Some(ReservationNote::Docker(host, container)) => {
            let name = if container.name.is_empty() { "?" } else { container.name.as_str() };
            let state = if container.in_use { "" } else { " (stopped)" };
            format!("{}/{}{state}", escape_and_truncate(host), name)
        }
        Some(ReservationNote::Service(name)) => format!("service {}", escape_and_truncate(name)),
        _ if view.reserved_by_engine => "container".to_owned(),
        _ => "reserved".to_owned(),
    }
}

fn format_table_row(view: &RegisteredAddressView<'_>) -> Vec<String> {
    let network = view.network.to_string();
    let ip = view.address.to_string();
    let note = match view.note.map(ReservationNote::from) {
        Some(ReservationNote::Docker(_, container)) if container.name.is_empty() => {
            "a Docker container".to_owned()
        }
        Some(ReservationNote::Docker(_, container)) => {
            format!("Docker container {}", container.name)
        }
        // The OWNER column already names the service.
        Some(ReservationNote::Service(_)) => "-".to_owned(),
        _ => comma_list_or_dash(view.note),
    };
    vec![network, ip, format_address_owner(view), note]
}
