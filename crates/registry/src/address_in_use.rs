//! The error for an address that is already taken: who has it, and how to free it.

use std::net::IpAddr;

use crate::record::AddressRecord;
use crate::reservation_note::{DockerContainerReservation, ReservationNote};
use crate::{Registry, host_address, host_removal};
use netpipe_base::{Error, command};
use netpipe_spec::NetworkName;

impl Registry<'_> {
    pub fn build_address_conflict(
        &self,
        mut existing: AddressRecord,
        network: &NetworkName,
        ip: IpAddr,
    ) -> AddressConflict {
        // `actual_network` is set in an extra entry that blocks the address in another address
        // space of the segment. Report the network that the owning attachment is in now, because
        // the attachment may have moved since that entry was written.
        if existing.actual_network.is_some()
            && let Some(owner) = &existing.owner
            && let Ok(Some(record)) = self.attachment(owner)
            && record.network.is_some()
        {
            existing.actual_network = record.network;
        }

        AddressConflict { network: network.clone(), ip, existing, host: self.host.to_owned() }
    }
}

/// An address that could not be reserved, because it already has an owner.
#[derive(Debug)]
pub struct AddressConflict {
    pub network: NetworkName,
    pub ip: IpAddr,
    pub existing: AddressRecord,
    pub host: String,
}

impl AddressConflict {
    pub fn as_host_address(&self) -> Option<host_address::HostAddress> {
        Some(host_address::HostAddress { owner: self.existing.host_link.clone()?, ip: self.ip })
    }
}

impl From<AddressConflict> for Error {
    fn from(conflict: AddressConflict) -> Self {
        let AddressConflict { network, ip, existing, host } = conflict;

        // The record may be an extra entry that only blocks the address in another address space.
        // Name the network in which the address is really allocated.
        let network = existing.actual_network.as_ref().unwrap_or(&network);
        let Explanation { ownership, hint } =
            explain_address_owner_with_hint(&existing, network, ip, &host);

        let error = Self::conflict(format!("address {ip} of network `{network}` {ownership}"));
        let error = error.with_hint(hint);
        // The owner may be on a host that is gone for good, so also say how to remove that host's
        // records.
        match existing.owner_host() {
            Some(owner_host) if owner_host != host => {
                error.with_hint(host_removal::host_del_hint(owner_host))
            }
            _ => error,
        }
    }
}

struct Explanation {
    ownership: String,
    hint: String,
}

fn explain_address_owner_with_hint(
    existing: &AddressRecord,
    network: &NetworkName,
    ip: IpAddr,
    host: &str,
) -> Explanation {
    let belongs_to = format!("belongs to {}", existing.describe_owner());
    if let Some(link) = &existing.host_link {
        return Explanation {
            ownership: belongs_to,
            hint: format_hint_to_free_address(&link.delete_command_hint(), &link.host, host),
        };
    }

    // Otherwise two fields tell who has the address: `owner` is the attachment that uses it, and
    // `note` says for whom it is reserved. A Docker container's note comes first, so the hint is to
    // remove the container even if an attachment uses the address.
    let note = ReservationNote::from(existing.note.as_deref().unwrap_or_default());
    match (&existing.owner, note) {
        (_, ReservationNote::Docker(owner_host, DockerContainerReservation { name, .. })) => {
            Explanation {
                ownership: format!("belongs to the Docker container `{name}` on that network"),
                hint: format_hint_to_free_address(
                    "remove the container, then run `netpipe gc`",
                    owner_host,
                    host,
                ),
            }
        }
        (Some(owner), _) => {
            let command = command!("netpipe detach", owner.target, owner.ifname).to_string();
            Explanation {
                ownership: belongs_to,
                hint: format_hint_to_free_address(&command, &owner.host, host),
            }
        }
        (None, ReservationNote::Compose(service)) => Explanation {
            ownership: format!("is reserved for the Compose service `{service}`"),
            hint: "specify another address, or take the service down: docker compose down"
                .to_owned(),
        },
        (None, ReservationNote::Service(_)) => {
            let hint = "specify another address; `netpipe gc` frees this one once the service has no \
                backends";
            Explanation { ownership: belongs_to, hint: hint.to_owned() }
        }
        // A container engine's reservation without a Docker note, such as that of a CNI container.
        (None, ReservationNote::Other) if existing.is_engine_reservation() => Explanation {
            ownership: belongs_to,
            hint: "specify another address, or remove the container".to_owned(),
        },
        (None, ReservationNote::Other) => Explanation {
            ownership: "is reserved with `netpipe ip reserve`".to_owned(),
            hint: format!(
                "specify another address, or free it: {}",
                command!("netpipe ip release", network, ip)
            ),
        },
    }
}

fn format_hint_to_free_address(command: &str, owner_host: &str, this_host: &str) -> String {
    if owner_host == this_host {
        format!("specify another address, or free it: {command}")
    } else {
        format!("specify another address, or free it on host `{owner_host}`: {command}")
    }
}
