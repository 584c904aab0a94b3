//! Binds a socket in the agent to each published port. A port works through DNAT, so another
//! program could otherwise bind it, and would wait in vain for connections. Across a restart of the
//! agent, the sockets are kept in systemd's file descriptor store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Mutex, OnceLock};

use super::desired::to_l4_protocol;
use crate::mesh::port_claims;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::FabricPortClaims;
use netpipe_spec::PortProtocol;
use netpipe_sys::firewall::L4Protocol;
use netpipe_sys::{fd_store, listeners, procfile};

/// The maximum number of reservation sockets. More would delay a container's start, use up the
/// ephemeral ports of the host's clients, and fill systemd's file descriptor store.
const MAX_SOCKETS: u64 = 2048;

/// The maximum number of ports whose sockets survive an agent restart. The limit is low because
/// systemd compares each socket that it receives with every socket that it already stores.
const MAX_FD_STORE_PORTS: usize = 128;

/// The protocol and the address of one reservation socket.
type SocketKey = (L4Protocol, SocketAddr);

/// The reservation sockets. `None` means that another socket was using the port at the last attempt
/// to bind it.
type PortSockets = BTreeMap<SocketKey, Option<OwnedFd>>;

/// The agent's reservation sockets. Never initialised in any other process.
static BOUND_SOCKETS: OnceLock<Mutex<PortSockets>> = OnceLock::new();

/// A guard that enables port reservation in this process. Dropping the guard passes the sockets to
/// the next agent through systemd's file descriptor store.
///
/// The sockets are not kept in that store permanently, because systemd would close a freed socket
/// too late for Docker, which may bind the port at once.
pub struct PortReservationGuard(&'static Mutex<PortSockets>);

impl PortReservationGuard {
    pub fn enable_for_process() -> Self {
        Self(BOUND_SOCKETS.get_or_init(Mutex::default))
    }
}

impl Drop for PortReservationGuard {
    fn drop(&mut self) {
        let sockets = lock_ignoring_poison(self.0);
        let handed_over = choose_ports_for_fd_store(
            sockets.keys().map(|(protocol, address)| (*protocol, address.port())).collect(),
        );

        for (&(protocol, address), socket) in sockets.iter() {
            if handed_over.contains(&(protocol, address.port()))
                && let Some(socket) = socket
            {
                let name = fd_store_name(protocol, address);
                // Leak the handle of the stored socket, because dropping that handle would remove
                // the socket from systemd's store.
                std::mem::forget(fd_store::store_fd_for_next_process(&name, socket.as_fd()));
            }
        }
    }
}

/// Binds and closes reservation sockets to match the `published` ports. Does nothing unless this
/// process is the agent. The caller must hold the routes lock.
pub fn sync_sockets_with_published_ports(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<()> {
    let Some(sockets) = BOUND_SOCKETS.get() else {
        return Ok(());
    };

    let desired = list_ports_to_bind(ctx, published)?;
    let mut sockets = lock_ignoring_poison(sockets);
    let mut inherited = take_sockets_of_previous_agent();

    // Close the obsolete sockets first: a wildcard socket would block binding a single address on
    // the same port.
    sockets.retain(|key, _| desired.contains(key));
    inherited.retain(|name, _| {
        desired.iter().any(|&(protocol, address)| fd_store_name(protocol, address) == *name)
    });

    for (protocol, address) in desired {
        let socket = sockets.entry((protocol, address)).or_default();
        if socket.is_none() {
            *socket = inherited
                .remove(&fd_store_name(protocol, address))
                .or_else(|| listeners::reserve_port_by_binding(protocol, address));
        }
    }
    Ok(())
}

/// Takes over the sockets that the previous agent has left in systemd's store, by their names.
fn take_sockets_of_previous_agent() -> BTreeMap<String, OwnedFd> {
    let mut sockets = BTreeMap::new();
    for name in fd_store::list_unclaimed_inherited_fd_names(fd_store::RESERVED_PORT_FD_PREFIX) {
        if let Some((socket, _)) = fd_store::claim_inherited_fd(&name) {
            sockets.insert(name, socket);
        }
    }
    sockets
}

/// Chooses the ports whose sockets are passed to the next agent, shortest ranges first. The next
/// agent binds the remaining ports again.
fn choose_ports_for_fd_store(ports: BTreeSet<(L4Protocol, u16)>) -> BTreeSet<(L4Protocol, u16)> {
    let ports = Vec::from_iter(ports);
    let mut ranges: Vec<_> = ports
        .chunk_by(|(protocol, port), (next_protocol, next_port)| {
            protocol == next_protocol && port + 1 == *next_port
        })
        .collect();
    ranges.sort_by_key(|range| range.len());

    let mut chosen = BTreeSet::new();
    for range in ranges {
        if chosen.len() + range.len() <= MAX_FD_STORE_PORTS {
            chosen.extend(range);
        }
    }
    chosen
}

fn fd_store_name(protocol: L4Protocol, address: SocketAddr) -> String {
    format!("{}{protocol:?}{address}", fd_store::RESERVED_PORT_FD_PREFIX).replace(':', "_")
}

struct PublishedRange {
    protocol: PortProtocol,
    /// The host's address on which the ports are published, or `None` for all addresses.
    address: Option<IpAddr>,
    ports: RangeInclusive<u16>,
}

impl PublishedRange {
    /// Returns two keys for each port: a wildcard in each IP family, or the range's address twice.
    fn into_socket_keys(self) -> impl Iterator<Item = SocketKey> {
        let protocol = to_l4_protocol(self.protocol);
        let ips: [IpAddr; 2] = match self.address {
            Some(ip) => [ip, ip],
            None => [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        };
        self.ports.flat_map(move |port| ips.map(|ip| (protocol, SocketAddr::new(ip, port))))
    }
}

/// Returns the sockets that the agent should bind, preferring small ranges if there are too many.
fn list_ports_to_bind(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<BTreeSet<SocketKey>> {
    let mut ranges = list_free_fabric_ports(ctx)?;
    ranges.extend(list_attachment_ports_to_reserve(published));
    ranges.sort_by_key(|range| range.ports.len());

    // Use at most a quarter of the process's file descriptors.
    let limit = MAX_SOCKETS.min(procfile::raise_fd_limit() / 4);
    let keys = ranges.into_iter().flat_map(PublishedRange::into_socket_keys);
    Ok(keys.take(limit as usize).collect())
}

/// Returns the fabric-wide ports, except those that a local server already uses. No socket is
/// reserved for such a port, so that the server can bind it in the other IP family too.
fn list_free_fabric_ports(ctx: &Context) -> Result<Vec<PublishedRange>> {
    let FabricPortClaims(mut claims) = port_claims::read_fabric_port_claims(ctx)?;
    for protocol in PortProtocol::ALL {
        if claims.keys().any(|(claimed, _)| *claimed == protocol) {
            let is_claimed = |port| claims.contains_key(&(protocol, port));
            let taken = listeners::list_bound_ports_matching(to_l4_protocol(protocol), &is_claimed);
            for port in taken {
                claims.remove(&(protocol, port));
            }
        }
    }

    let to_range =
        |(protocol, port)| PublishedRange { protocol, address: None, ports: port..=port };
    Ok(claims.into_keys().map(to_range).collect())
}

/// Returns the attachments' ports, except the single-host ports of Podman and CNI runtimes. Those
/// runtimes bind their ports themselves, some only after calling netpipe.
fn list_attachment_ports_to_reserve(published: &[AttachmentRecord]) -> Vec<PublishedRange> {
    let mut ranges = Vec::new();
    for record in published.iter().filter(|record| !record.detaching) {
        let netpipe_binds = record.engine_network.is_none() || record.is_docker_endpoint();
        for mapping in &record.publish {
            if netpipe_binds || mapping.fabric {
                ranges.push(PublishedRange {
                    protocol: mapping.protocol,
                    address: mapping.address,
                    ports: mapping.host_ports(),
                });
            }
        }
    }
    ranges
}

/// Returns whether the agent has a socket for each port that it should bind, given the `published`
/// attachments, and no other sockets.
pub fn sockets_match_published_ports(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<bool> {
    let desired = list_ports_to_bind(ctx, published)?;
    let sockets = BOUND_SOCKETS.get().map(lock_ignoring_poison);

    let mut bound = BTreeSet::new();
    if let Some(sockets) = &sockets {
        let open_sockets = sockets.iter().filter(|(_, socket)| socket.is_some());
        bound.extend(open_sockets.map(|(key, _)| *key));
    }
    Ok(bound == desired
        && fd_store::list_unclaimed_inherited_fd_names(fd_store::RESERVED_PORT_FD_PREFIX)
            .is_empty())
}

#[cfg(test)]
mod tests {
    use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};

    #[test]
    fn a_large_range_is_not_handed_over() {
        let few = [(Tcp, 80), (Tcp, 443), (Udp, 53), (Udp, 54), (Udp, u16::MAX)];
        let ports = (20001..=21000).map(|port| (Udp, port)).chain(few);
        assert_eq!(super::choose_ports_for_fd_store(ports.collect()), few.into());
    }
}
