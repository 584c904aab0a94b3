//! The sockets that the agent binds to published ports. They carry no traffic, and only stop other
//! programs from binding those ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::{Mutex, OnceLock};

use super::desired::to_l4_protocol;
use crate::mesh::port_claims;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::PortProtocol;
use netpipe_sys::firewall::L4Protocol;
use netpipe_sys::{fd_store, listeners, procfile};

/// The maximum number of reservation sockets. More would delay a container's start, use up the
/// ephemeral ports of the host's clients, and fill systemd's file descriptor store.
const MAX_SOCKETS: u64 = 2048;

/// The maximum number of ports whose sockets survive an agent restart. The limit is low because
/// systemd compares each socket that it receives with every socket that it already stores.
const MAX_FD_STORE_PORTS: usize = 128;

/// The reservation socket of each protocol and address. `None` means that another socket was using
/// the port at the last attempt to bind it.
type PortSockets = BTreeMap<(L4Protocol, SocketAddr), Option<OwnedFd>>;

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
            sockets
                .keys()
                .map(|(protocol, address)| (*protocol, address.port()))
                .collect(),
        );

        for (&(protocol, address), socket) in sockets.iter() {
            if handed_over.contains(&(protocol, address.port()))
                && let Some(socket) = socket
            {
                let name = fd_store_name(protocol, address);
                // Forget the guard, because dropping it would remove the socket from the store.
                std::mem::forget(fd_store::store_fd_for_next_process(&name, socket.as_fd()));
            }
        }
    }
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

/// Returns the ports that the agent should bind, preferring small ranges if there are too many.
/// Leaves out the single-host ports of Podman and CNI runtimes. Those runtimes bind their ports
/// themselves, some only after calling netpipe.
fn list_ports_to_bind(ctx: &Context, published: &[AttachmentRecord]) -> Result<PortSockets> {
    let mut claims = port_claims::read_fabric_port_claims(ctx)?.0;
    // Skip a fabric-wide port that a local server already uses, so that the server can also bind it
    // in the other IP family.
    for protocol in PortProtocol::ALL {
        if claims.keys().any(|(claimed, _)| *claimed == protocol) {
            let taken = listeners::list_bound_ports_matching(to_l4_protocol(protocol), &|port| {
                claims.contains_key(&(protocol, port))
            });
            for port in taken {
                claims.remove(&(protocol, port));
            }
        }
    }

    let mut ranges: Vec<_> = claims
        .into_keys()
        .map(|(protocol, port)| (protocol, None, port..=port))
        .collect();
    for record in published.iter().filter(|record| !record.detaching) {
        let netpipe_binds = record.engine_network.is_none() || record.is_docker_endpoint();
        let ports = record
            .publish
            .iter()
            .filter(|port| netpipe_binds || port.fabric);
        ranges.extend(ports.map(|port| (port.protocol, port.address, port.host_ports())));
    }

    ranges.sort_by_key(|(.., ports)| ports.len());
    let sockets = ranges.into_iter().flat_map(|(protocol, address, ports)| {
        // A port without an address needs a wildcard socket in each IP family.
        let wildcards = [IpAddr::from([0; 4]), IpAddr::from([0_u16; 8])];
        let ips = wildcards.map(|wildcard| address.unwrap_or(wildcard));
        ports.flat_map(move |port| {
            ips.map(|ip| (to_l4_protocol(protocol), SocketAddr::new(ip, port)))
        })
    });

    // Use at most a quarter of the process's file descriptors.
    let limit = MAX_SOCKETS.min(procfile::raise_fd_limit() / 4);
    Ok(sockets
        .take(limit as usize)
        .map(|key| (key, None))
        .collect())
}

/// Returns whether the agent has a socket for each port that it should bind, given the `published`
/// attachments, and no other sockets.
pub fn sockets_match_published_ports(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<bool> {
    let desired = list_ports_to_bind(ctx, published)?;
    let sockets = BOUND_SOCKETS.get().map(lock_ignoring_poison);
    let open = sockets
        .iter()
        .flat_map(|sockets| sockets.iter())
        .filter_map(|(key, socket)| socket.as_ref().and(Some(key)));
    Ok(open.eq(desired.keys())
        && fd_store::list_unclaimed_names(fd_store::RESERVED_PORT_FD_PREFIX).is_empty())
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

    let mut desired = list_ports_to_bind(ctx, published)?;
    let mut sockets = lock_ignoring_poison(sockets);
    // Take over the sockets that the previous agent has left in systemd's store.
    let names = fd_store::list_unclaimed_names(fd_store::RESERVED_PORT_FD_PREFIX).into_iter();
    let claim =
        |name: String| fd_store::claim_inherited_fd(&name).map(|(socket, _)| (name, socket));
    let mut inherited = BTreeMap::from_iter(names.filter_map(claim));

    // Close the obsolete sockets first: a wildcard socket would block binding a single address on
    // the same port.
    sockets.retain(|key, _| desired.contains_key(key));
    inherited.retain(|name, _| {
        desired
            .keys()
            .any(|&(protocol, address)| fd_store_name(protocol, address) == *name)
    });

    // Reuse each existing socket, and bind the missing ones.
    for (&(protocol, address), socket) in &mut desired {
        let existing = sockets.remove(&(protocol, address)).flatten();
        let existing = existing.or_else(|| inherited.remove(&fd_store_name(protocol, address)));
        *socket = existing.or_else(|| listeners::reserve_port_by_binding(protocol, address));
    }
    *sockets = desired;
    Ok(())
}

#[cfg(test)]
mod tests {
    use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};

    #[test]
    fn a_large_range_is_not_handed_over() {
        let few = [(Tcp, 80), (Tcp, 443), (Udp, 53), (Udp, 54), (Udp, u16::MAX)];
        let ports = (20001..=21000).map(|port| (Udp, port)).chain(few);
        assert_eq!(
            super::choose_ports_for_fd_store(ports.collect()),
            few.into()
        );
    }
}
