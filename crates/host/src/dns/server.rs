//! Finds out whether a container can use netpipe's DNS server, and at which address.
//!
//! A container reaches the server at its bridge's address in its subnet or, in a tenant, at its
//! gateway. Pointing it at a server that does not answer would break all of its lookups, and the
//! server may be switched off, another may have port 53, or a firewall may be in the way. So
//! netpipe first sends a test query (a *probe*) from inside the container.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use ipnetwork::IpNetwork;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, TYPE};

use crate::dns::fallback::FallbackDnsBlockSymlinkDir;
use crate::firewall_check;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkSpec, default_route_prefix, labels};
use netpipe_sys::link::Link;
use netpipe_sys::netns::Netns;

/// The name that a probe queries. A server that answers it authoritatively is taken to be
/// netpipe's.
pub const PROBE_QUERY_NAME: &str = "netpipe";

/// The ID of every probe query: "np" in ASCII.
const PROBE_QUERY_ID: u16 = 0x6e70;

const DNS_PORT: u16 = 53;

/// The largest DNS message over UDP without EDNS (RFC 1035 section 4.2.1).
const MAX_UDP_MESSAGE_BYTES: usize = 512;

/// How long to wait for an answer after each of a probe's queries. A probe delays a container's start,
/// and a local server answers immediately, but it can miss a query while a bridge comes or goes.
const PROBE_TIMEOUTS_MILLIS: [u64; 4] = [10, 30, 90, 270];

/// How long a starting container waits for netpipe to listen on a newly used bridge or router.
const LISTEN_START_TIMEOUT: Duration = Duration::from_secs(3);

const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often to repeat a container's probe if the server answers only the host.
const PROBE_RETRIES: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeAnswer {
    Netpipe,
    OtherServer,
    /// No valid answer has arrived.
    Silence,
}

/// Lists the bridge addresses at which netpipe's DNS server listens, each with its bridge; tenants'
/// routers are not included. The server listens on netpipe's bridges, and on other bridges that
/// have attachments or a network, except a container engine's.
pub fn list_listen_addresses(ctx: &Context) -> Result<Vec<(IfName, IpNetwork)>> {
    let registry = ctx.registry()?;
    let networks = registry.networks()?;
    let mut netlink = ctx.open_host_netlink()?;
    let addresses = links::list_addresses(&mut netlink)?;

    let mut listen_addresses = Vec::new();
    for link in links::list(&mut netlink)? {
        if !link.is_bridge() {
            continue;
        }
        let Ok(name) = link.name.parse::<IfName>() else {
            continue;
        };

        let is_non_tenant_network_on_bridge = |(_, spec): &(_, NetworkSpec)| {
            spec.bridge.as_ref() == Some(&name) && spec.tenant.is_none()
        };
        // netpipe's own bridges carry its owner mark. Someone else's bridge is served if netpipe
        // uses it, unless a container engine may run its own DNS server there.
        let is_served = if links::has_owner_mark(&link) {
            true
        } else if is_engine_bridge(&link.name) {
            false
        } else {
            networks.iter().any(is_non_tenant_network_on_bridge)
                || registry.is_link_used_by_attachment(&name)?
        };
        if is_served {
            // Leave out link-local addresses, and IPv6 addresses that are still being checked for
            // duplicates (`tentative`).
            let usable_addresses = addresses
                .iter()
                .filter(|address| address.link == link.index)
                .filter(|address| !address.link_scope && !address.tentative);
            listen_addresses.extend(usable_addresses.map(|address| (name.clone(), address.ip)));
        }
    }
    Ok(listen_addresses)
}

/// Returns whether a bridge's name shows that it belongs to a container engine or libvirt, which
/// may run its own DNS server there.
pub fn is_engine_bridge(name: &str) -> bool {
    let engine_prefixes = ["cni-", "docker", "podman", "virbr"];
    // Docker names a network's bridge after the network's id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    engine_prefixes.iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the address of netpipe's DNS server, if the attachment can reach it now or must use it
/// once the server runs. `None` means that the container should not be pointed at it.
pub fn find_usable_netpipe_nameserver(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = find_server_ip_for_attachment(ctx, record)?;
    let wait_timeout = None;
    let resolved_target = ctx.resolve_target(&record.owner.target, wait_timeout).ok()?;
    let answers = probe_from_container(ctx, record, server, &resolved_target.netns);
    // A container that depends on netpipe's DNS is pointed at it even if the server is silent for
    // now.
    (answers || needs_netpipe_dns(ctx, record)).then_some(server)
}

/// Returns the address of netpipe's DNS server, if it answers the attachment from inside `netns`.
///
/// Unlike `find_usable_netpipe_nameserver`, this takes the namespace from the caller, and ignores
/// whether the container depends on that server.
pub fn find_server_answering_in_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    netns: &Netns,
) -> Option<IpAddr> {
    let server = find_server_ip_for_attachment(ctx, record)?;
    probe_from_container(ctx, record, server, netns).then_some(server)
}

fn find_server_ip_for_attachment(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    match record.tenant {
        Some(_) => find_attachment_gateway(ctx, record),
        None => find_server_in_same_subnet(record, &read_bridge_addresses(ctx, &record.link)),
    }
}

/// Returns the attachment's gateway in a managed network, preferring IPv4.
pub fn find_attachment_gateway(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let network = find_managed_network(ctx, record)?;
    // Give each gateway the prefix length of its subnet, so that it can be matched with the
    // attachment's addresses.
    let with_subnet_prefix = |gateway: &IpAddr| {
        let subnet = network.subnets.iter().find(|subnet| subnet.contains(*gateway))?;
        IpNetwork::new(*gateway, subnet.prefix()).ok()
    };
    let mut gateways: Vec<_> = network.gateways.iter().filter_map(with_subnet_prefix).collect();
    gateways.sort_by_key(IpNetwork::is_ipv6);
    find_server_in_same_subnet(record, &gateways)
}

/// Returns the addresses of a bridge. Empty if the link is not a bridge or cannot be read.
fn read_bridge_addresses(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.open_host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link).ok()?.filter(Link::is_bridge)?;
        let addresses = links::list_addresses(&mut netlink).ok()?;
        Some(
            addresses
                .into_iter()
                .filter(|address| address.link == bridge.index)
                .map(|address| address.ip)
                .collect(),
        )
    };
    read().unwrap_or_default()
}

fn find_server_in_same_subnet(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let addresses = record.static_and_leased_addresses();
    let shares_subnet =
        |server: &&IpNetwork| addresses.iter().any(|address| server.contains(address.ip()));
    servers.iter().find(shares_subnet).map(IpNetwork::ip)
}

/// Returns the attachment's network, if netpipe is that network's gateway.
pub fn find_managed_network(ctx: &Context, record: &AttachmentRecord) -> Option<NetworkSpec> {
    let network = ctx.registry().ok()?.network(record.network.as_ref()?);
    network.ok()?.filter(NetworkSpec::is_managed)
}

/// Returns whether the attachment's outbound list, or its tenant's exit, works only if netpipe is
/// the container's DNS server.
pub fn needs_netpipe_dns(ctx: &Context, record: &AttachmentRecord) -> bool {
    // Outbound lists and exits apply just to attachments in a tenant.
    if record.tenant_port_name().is_none() {
        return false;
    }
    let Some(network) = find_managed_network(ctx, record) else {
        return false;
    };
    network.uses_exit()
        || record.effective_outbound_list(&network).is_some_and(|list| list.needs_netpipe_dns())
}

/// Returns whether the container has opted out with the label `netpipe.dns=false`.
pub fn is_disabled_by_label(labels: &BTreeMap<String, String>) -> bool {
    labels.get(labels::DNS_LABEL).is_some_and(|text| labels::parse_bool_label(text) == Some(false))
}

/// Returns whether the container can use netpipe's DNS server at `server`. Waits for a server that
/// is still starting, and warns if the firewall blocks the queries.
fn probe_from_container(
    ctx: &Context,
    record: &AttachmentRecord,
    server: IpAddr,
    netns: &Netns,
) -> bool {
    if record.tenant.is_some() {
        return probe_router_dns_or_assume_starting(ctx, server, netns);
    }

    wait_for_listener_on_bridge(ctx, server);
    if netpipe_dns_answers_inside_netns(netns, server) {
        return true;
    }
    // If the server does not answer the host either, the container's path to it is not the problem.
    if !is_netpipe_dns_at(server) {
        return false;
    }

    // The server answers the host but not the container. Retry, since a lost ARP request is
    // repeated only after a second.
    for _ in 0..PROBE_RETRIES {
        if netpipe_dns_answers_inside_netns(netns, server) {
            return true;
        }
    }
    warn_of_firewall_blocking_dns(ctx, record, server);
    false
}

/// Returns whether netpipe's server answers a query from inside a container's namespace. A firewall
/// or a VLAN may block the container, but not the host.
fn netpipe_dns_answers_inside_netns(netns: &Netns, server: IpAddr) -> bool {
    netns.run_inside(|| is_netpipe_dns_at(server)).unwrap_or_default()
}

/// Returns whether a tenant's container can use the server on its router. If netpipe's DNS is
/// enabled, that is true even without an answer. Only netpipe's own firewall rules lie in between,
/// so a silent server is assumed to be still starting.
fn probe_router_dns_or_assume_starting(ctx: &Context, server: IpAddr, netns: &Netns) -> bool {
    if netpipe_dns_answers_inside_netns(netns, server) {
        return true;
    }
    if !is_dns_enabled_on_host(ctx) {
        return false;
    }
    wait_until_responding(ctx, server, || netpipe_dns_answers_inside_netns(netns, server));
    true
}

/// Gives the server time to start listening on a bridge that has just come into use.
fn wait_for_listener_on_bridge(ctx: &Context, server: IpAddr) {
    let any_server_answers = || probe_server(server) != ProbeAnswer::Silence;
    // Do not wait if some server has the port already, or if netpipe's DNS is switched off.
    if any_server_answers() || !is_dns_enabled_on_host(ctx) {
        return;
    }

    // Wait only for an address at which netpipe's server is going to listen.
    let listen_addresses = list_listen_addresses(ctx).unwrap_or_default();
    if listen_addresses.iter().any(|(_bridge, address)| address.ip() == server) {
        wait_until_responding(ctx, server, any_server_answers);
    }
}

fn warn_of_firewall_blocking_dns(ctx: &Context, record: &AttachmentRecord, server: IpAddr) {
    let addresses = record.static_and_leased_addresses();
    if let Some(client) = addresses.iter().find(|address| address.is_ipv4() == server.is_ipv4()) {
        firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.collect_rules_blocking_dns(record.link.as_str(), client.ip(), server)
        });
    }
}

/// Returns whether netpipe's DNS is enabled on this host. This is also true while the server
/// restarts.
pub fn is_dns_enabled_on_host(ctx: &Context) -> bool {
    // The server marks the host with a directory, which outlasts a restart.
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active()
}

/// Polls `responds` until it is true. Warns if the time runs out or a signal ends the wait.
fn wait_until_responding(ctx: &Context, server: IpAddr, responds: impl Fn() -> bool) {
    let timer =
        ctx.interrupt.new_interruptible_retry_timer(LISTEN_START_TIMEOUT, LISTEN_POLL_INTERVAL);
    while timer.sleep_before_retry().unwrap_or(false) {
        if responds() {
            return;
        }
    }
    ctx.warn(format!("netpipe does not serve DNS at {server}"));
}

pub fn build_probe_query() -> Vec<u8> {
    let mut packet = Packet::new_query(PROBE_QUERY_ID);
    let name = Name::new_unchecked(PROBE_QUERY_NAME);
    let kind = QTYPE::TYPE(TYPE::A);
    let wants_unicast_response = false;
    let question = simple_dns::Question::new(name, kind, CLASS::IN.into(), wants_unicast_response);
    packet.questions.push(question);
    packet.build_bytes_vec().unwrap_or_default()
}

pub fn is_netpipe_dns_at(server: IpAddr) -> bool {
    probe_server(server) == ProbeAnswer::Netpipe
}

fn probe_server(server: IpAddr) -> ProbeAnswer {
    let Ok(answer) = exchange_probe_query((server, DNS_PORT).into()) else {
        return ProbeAnswer::Silence;
    };
    let Ok(packet) = Packet::parse(&answer) else {
        return ProbeAnswer::Silence;
    };

    if packet.has_flags(PacketFlag::AUTHORITATIVE_ANSWER) && packet.rcode() == RCODE::NoError {
        ProbeAnswer::Netpipe
    } else {
        ProbeAnswer::OtherServer
    }
}

fn exchange_probe_query(server: SocketAddr) -> io::Result<Vec<u8>> {
    let unspecified_ip = default_route_prefix(server.ip()).ip();
    let socket = UdpSocket::bind((unspecified_ip, 0))?;
    socket.connect(server)?;

    let mut answer = [0; MAX_UDP_MESSAGE_BYTES];
    for millis in PROBE_TIMEOUTS_MILLIS {
        socket.set_read_timeout(Some(Duration::from_millis(millis)))?;
        socket.send(&build_probe_query())?;
        match socket.recv(&mut answer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => return Ok(answer[..received?].to_vec()),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::thread;

    use super::{exchange_probe_query, is_engine_bridge};

    #[test]
    fn a_probe_repeats_a_lost_query() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        thread::spawn(move || {
            server.recv_from(&mut [0; 512]).unwrap();
            let (_, client) = server.recv_from(&mut [0; 512]).unwrap();
            server.send_to(b"second", client).unwrap();
        });
        assert_eq!(exchange_probe_query(address).unwrap(), b"second");
    }

    #[test]
    fn engine_bridges_are_recognised_by_name() {
        for name in ["docker0", "br-0a1b2c3d4e5f", "podman1"] {
            assert!(is_engine_bridge(name), "{name}");
        }
        for name in ["br-lan", "br-tenant-blue", "br0"] {
            assert!(!is_engine_bridge(name), "{name}");
        }
    }
}
