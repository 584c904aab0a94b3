//! The agent's sockets at the published ports. They carry no traffic, and only keep other programs from binding.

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

/// More sockets would delay a container's start, use up the ports of the host's clients, and fill systemd's store.
const MAX_SOCKETS: u64 = 2048;

/// The most ports that survive a restart of the agent. systemd compares each socket that it gets with all that it has.
const MAX_FD_STORE_PORTS: usize = 128;

/// None stands for a port that another socket had at the last attempt.
type PortSockets = BTreeMap<(L4Protocol, SocketAddr), Option<OwnedFd>>;

/// Only the agent sets it.
static BOUND_SOCKETS: OnceLock<Mutex<PortSockets>> = OnceLock::new();

/// Lets this process bind ports. When the value is dropped, the next agent gets the sockets. systemd does not have
/// them all the time, because it would close a freed one too late for Docker, which may bind the port at once.
pub struct PortReservationGuard(&'static Mutex<PortSockets>);

impl PortReservationGuard {
    pub fn enable_for_process() -> Self {
        Self(BOUND_SOCKETS.get_or_init(Mutex::default))
    }
}

impl Drop for PortReservationGuard {
    fn drop(&mut self) {
        let held = lock_ignoring_poison(self.0);
        let handed_over =
            choose_ports_for_fd_store(held.keys().map(|(by, at)| (*by, at.port())).collect());
        for (&(by, at), socket) in held.iter() {
            if !handed_over.contains(&(by, at.port())) {
                continue;
            }
            let keep = |it: &OwnedFd| {
                fd_store::store_fd_for_next_process(&fd_store_name(by, at), it.as_fd())
            };
            std::mem::forget(socket.as_ref().map(keep));
        }
    }
}

/// The ports whose sockets the next agent gets, the shortest ranges first. It binds the others again.
fn choose_ports_for_fd_store(ports: BTreeSet<(L4Protocol, u16)>) -> BTreeSet<(L4Protocol, u16)> {
    let ports = Vec::from_iter(ports);
    let ranges = ports.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1);
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_by_key(|range| range.len());

    let mut chosen = BTreeSet::new();
    for range in ranges {
        if chosen.len() + range.len() <= MAX_FD_STORE_PORTS {
            chosen.extend(range);
        }
    }
    chosen
}

fn fd_store_name(by: L4Protocol, at: SocketAddr) -> String {
    format!("{}{by:?}{at}", fd_store::RESERVED_PORT_FD_PREFIX).replace(':', "_")
}

/// Small ranges come first. Podman and the runtimes of CNI bind their ports themselves, some after netpipe's call.
fn list_ports_to_bind(ctx: &Context, published: &[AttachmentRecord]) -> Result<PortSockets> {
    let mut claims = port_claims::read_fabric_port_claims(ctx)?.0;
    // A server that has a port of the fabric must be able to bind the other family too.
    for by in PortProtocol::ALL {
        if claims.keys().any(|it| it.0 == by) {
            let taken = listeners::list_bound_ports_matching(to_l4_protocol(by), &|port| {
                claims.contains_key(&(by, port))
            });
            claims.retain(|it, _| it.0 != by || !taken.contains(&it.1));
        }
    }
    let claims = claims.into_keys();
    let mut all = Vec::from_iter(claims.map(|(by, port)| (by, None, port..=port)));
    for record in published.iter().filter(|it| !it.detaching) {
        let is_own = record.engine_network.is_none() || record.is_docker_endpoint();
        let own = record.publish.iter().filter(|it| is_own || it.fabric);
        all.extend(own.map(|it| (it.protocol, it.address, it.host_ports())));
    }
    all.sort_by_key(|(.., ports)| ports.len());
    let each = all.into_iter().flat_map(|(by, address, ports)| {
        let both = [IpAddr::from([0; 4]), [0; 8].into()].map(|any| address.unwrap_or(any));
        ports.flat_map(move |port| both.map(|ip| ((to_l4_protocol(by), (ip, port).into()), None)))
    });
    let most = MAX_SOCKETS.min(procfile::raise_fd_limit() / 4);
    Ok(each.take(most as usize).collect())
}

/// Whether the agent has a socket for each of these ports, and no other.
pub fn sockets_match_published_ports(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<bool> {
    let wanted = list_ports_to_bind(ctx, published)?;
    let held = BOUND_SOCKETS.get().map(lock_ignoring_poison);
    let open = held.iter().flat_map(|all| all.iter());
    let open = open.filter_map(|(key, socket)| socket.as_ref().and(Some(key)));
    Ok(open.eq(wanted.keys())
        && fd_store::list_unclaimed_names(fd_store::RESERVED_PORT_FD_PREFIX).is_empty())
}

/// Binds and frees ports, if this process is the agent. The caller holds the lock of the routes.
pub fn sync_sockets_with_published_ports(
    ctx: &Context,
    published: &[AttachmentRecord],
) -> Result<()> {
    let Some(held) = BOUND_SOCKETS.get() else {
        return Ok(());
    };
    let mut wanted = list_ports_to_bind(ctx, published)?;
    let mut held = lock_ignoring_poison(held);
    let names = fd_store::list_unclaimed_names(fd_store::RESERVED_PORT_FD_PREFIX).into_iter();
    let take = |name: String| fd_store::claim_inherited_fd(&name).map(|(socket, _)| (name, socket));
    let mut left = BTreeMap::from_iter(names.filter_map(take));
    // A socket for all addresses would be in the way of its successor for one.
    held.retain(|key, _| wanted.contains_key(key));
    left.retain(|its, _| wanted.keys().any(|&(by, at)| fd_store_name(by, at) == *its));
    for (&(by, at), socket) in &mut wanted {
        let known = held.remove(&(by, at)).flatten();
        let known = known.or_else(|| left.remove(&fd_store_name(by, at)));
        *socket = known.or_else(|| listeners::reserve_port_by_binding(by, at));
    }
    *held = wanted;
    Ok(())
}

#[cfg(test)]
mod tests {
    use netpipe_sys::firewall::L4Protocol::{Tcp, Udp};

    #[test]
    fn a_large_range_is_not_handed_over() {
        let few = [(Tcp, 80), (Tcp, 443), (Udp, 53), (Udp, 54), (Udp, u16::MAX)];
        let all = (20001..=21000).map(|port| (Udp, port)).chain(few);
        assert_eq!(super::choose_ports_for_fd_store(all.collect()), few.into());
    }
}
