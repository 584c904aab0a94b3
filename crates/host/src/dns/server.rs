//! Finds the addresses at which netpipe's DNS server listens, and probes whether it answers there.

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use ipnetwork::IpNetwork;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, TYPE};

use crate::dns::fallback::FallbackDnsBlockSymlinkDir;
use crate::firewall_check;
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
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

pub fn is_disabled_by_label(labels: &BTreeMap<String, String>) -> bool {
    labels
        .get(labels::DNS_LABEL)
        .is_some_and(|text| labels::parse_bool_label(text) == Some(false))
}

/// Returns whether a bridge's name shows that it belongs to a container engine or libvirt, which
/// may run its own DNS server there.
pub fn is_engine_bridge(name: &str) -> bool {
    let engine_prefixes = ["cni-", "docker", "podman", "virbr"];
    // Docker names a network's bridge after the network's id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    engine_prefixes
        .iter()
        .any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_id)
}

/// Lists the bridge addresses at which netpipe's DNS server listens, each with its bridge; tenants'
/// routers are not included. The server listens on netpipe's bridges, and on other bridges that
/// have attachments or a network, except a container engine's.
pub fn list_listen_addresses(ctx: &Context) -> Result<Vec<(IfName, IpNetwork)>> {
    let registry = ctx.registry()?;
    let networks = registry.networks()?;
    let mut netlink = ctx.open_host_netlink()?;
    let addresses = links::list_addresses(&mut netlink)?;

    let mut servers = Vec::new();
    for link in links::list(&mut netlink)? {
        if !link.is_bridge() {
            continue;
        }
        let Ok(name) = link.name.parse::<IfName>() else {
            continue;
        };

        let is_network_on_bridge = |(_, spec): &(_, NetworkSpec)| {
            spec.bridge.as_ref() == Some(&name) && spec.tenant.is_none()
        };
        let is_served = if links::has_owner_mark(&link) {
            true
        } else if is_engine_bridge(&link.name) {
            false
        } else {
            networks.iter().any(is_network_on_bridge) || registry.link_is_used(&name)?
        };
        if is_served {
            let usable_addresses = addresses
                .iter()
                .filter(|address| address.link == link.index)
                .filter(|address| !address.link_scope && !address.tentative);
            servers.extend(usable_addresses.map(|address| (name.clone(), address.ip)));
        }
    }
    Ok(servers)
}

/// Returns the addresses of a bridge. Empty if the link is not a bridge or cannot be read.
fn read_bridge_addresses(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.open_host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link)
            .ok()?
            .filter(Link::is_bridge)?;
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

/// Returns the first server whose subnet contains an address of the attachment.
fn find_server_in_same_subnet(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let addresses = record.static_and_leased_addresses();
    let shares_subnet = |server: &&IpNetwork| {
        addresses
            .iter()
            .any(|address| server.contains(address.ip()))
    };
    servers.iter().find(shares_subnet).map(IpNetwork::ip)
}

/// Returns the attachment's network, if netpipe is that network's gateway.
pub fn find_managed_network(ctx: &Context, record: &AttachmentRecord) -> Option<NetworkSpec> {
    let network = ctx.registry().ok()?.network(record.network.as_ref()?);
    network.ok()?.filter(NetworkSpec::is_managed)
}

/// Returns whether the attachment's outbound list, or its tenant's exit (a fixed way out for its
/// traffic), works only if netpipe is the container's DNS server.
pub fn needs_netpipe_dns(ctx: &Context, record: &AttachmentRecord) -> bool {
    if record.tenant_port_name().is_none() {
        return false;
    }
    let Some(network) = find_managed_network(ctx, record) else {
        return false;
    };
    network.uses_exit()
        || record
            .effective_outbound_list(&network)
            .is_some_and(|list| list.needs_netpipe_dns())
}

/// Returns the attachment's gateway in a managed network, preferring IPv4.
pub fn find_attachment_gateway(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let network = find_managed_network(ctx, record)?;
    let with_subnet_prefix = |gateway: &IpAddr| {
        let subnet = network
            .subnets
            .iter()
            .find(|subnet| subnet.contains(*gateway))?;
        IpNetwork::new(*gateway, subnet.prefix()).ok()
    };
    let mut gateways: Vec<_> = network
        .gateways
        .iter()
        .filter_map(with_subnet_prefix)
        .collect();
    gateways.sort_by_key(IpNetwork::is_ipv6);
    find_server_in_same_subnet(record, &gateways)
}

/// Returns the address at which netpipe's DNS server would answer an attachment.
fn find_server_ip_for_attachment(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    match record.tenant {
        Some(_) => find_attachment_gateway(ctx, record),
        None => find_server_in_same_subnet(record, &read_bridge_addresses(ctx, &record.link)),
    }
}

/// Returns the address of netpipe's DNS server, if the attachment can reach it now or must use it
/// once the server runs.
pub fn find_usable_netpipe_nameserver(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = find_server_ip_for_attachment(ctx, record)?;
    let resolved_target = ctx.resolve_target(&record.owner.target, None).ok()?;
    let answers = probe_from_container(ctx, record, server, &resolved_target.netns);
    (answers || needs_netpipe_dns(ctx, record)).then_some(server)
}

/// Returns the address of netpipe's DNS server, if it answers the attachment from inside `netns`.
pub fn find_server_answering_in_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    netns: &Netns,
) -> Option<IpAddr> {
    let server = find_server_ip_for_attachment(ctx, record)?;
    probe_from_container(ctx, record, server, netns).then_some(server)
}

/// Returns whether the container can use netpipe's DNS server at `server`. Waits for a server that
/// is still starting, and warns if the firewall blocks the queries.
fn probe_from_container(
    ctx: &Context,
    record: &AttachmentRecord,
    server: IpAddr,
    netns: &Netns,
) -> bool {
    // A firewall or a VLAN may block the container, so query from inside its namespace.
    let answers_in_container = || {
        netns
            .run_inside(|| is_netpipe_dns_at(server))
            .unwrap_or_default()
    };

    if record.tenant.is_some() {
        // If netpipe's DNS is enabled, treat it as usable even without an answer. Only netpipe's
        // own firewall rules lie between a container and its tenant's router, so a silent server is
        // just slow to start.
        if answers_in_container() {
            return true;
        }
        let is_dns_enabled = is_dns_enabled_on_host(ctx);
        if is_dns_enabled {
            wait_until_responding(ctx, server, answers_in_container);
        }
        return is_dns_enabled;
    }

    // Give the server time to start listening on a bridge that has just come into use.
    let is_listen_address = || {
        list_listen_addresses(ctx).is_ok_and(|listen_addresses| {
            listen_addresses
                .iter()
                .any(|(_, address)| address.ip() == server)
        })
    };
    let any_server_answers = || probe_whether_server_is_netpipe(server).is_some();
    if !any_server_answers() && is_dns_enabled_on_host(ctx) && is_listen_address() {
        wait_until_responding(ctx, server, any_server_answers);
    }

    if answers_in_container() {
        return true;
    }
    if !is_netpipe_dns_at(server) {
        return false;
    }
    // The server answers the host but not the container. Retry, since a lost ARP request is
    // repeated only after a second.
    for _ in 0..2 {
        if answers_in_container() {
            return true;
        }
    }

    // The container stays cut off, so report any firewall rule that explains it.
    let addresses = record.static_and_leased_addresses();
    if let Some(client) = addresses
        .iter()
        .find(|address| address.is_ipv4() == server.is_ipv4())
    {
        firewall_check::warn_of_blocking_rules(ctx, |collector| {
            collector.check_dns(record.link.as_str(), client.ip(), server)
        });
    }
    false
}

/// Returns whether netpipe's DNS is enabled on this host. This is also true while the server
/// restarts.
pub fn is_dns_enabled_on_host(ctx: &Context) -> bool {
    let agent_has_dns = || agent::query_status(&ctx.state_dir).is_ok_and(|status| status.dns);
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active()
        || (agent::is_old_agent_serving_dns(&ctx.state_dir) && agent_has_dns())
}

/// How long a starting container waits for netpipe to listen on a newly used bridge or router.
const LISTEN_START_TIMEOUT: Duration = Duration::from_secs(3);

const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn wait_until_responding(ctx: &Context, server: IpAddr, responds: impl Fn() -> bool) {
    let timer = ctx
        .interrupt
        .retry_timer(LISTEN_START_TIMEOUT, LISTEN_POLL_INTERVAL);
    while timer.sleep_before_retry().unwrap_or(false) {
        if responds() {
            return;
        }
    }
    ctx.warn(format!("netpipe does not serve DNS at {server}"));
}

/// Builds the probe packet: a query for `PROBE_QUERY_NAME`.
pub fn build_probe_query() -> Vec<u8> {
    let mut packet = Packet::new_query(PROBE_QUERY_ID);
    let name = Name::new_unchecked(PROBE_QUERY_NAME);
    let kind = QTYPE::TYPE(TYPE::A);
    let question = simple_dns::Question::new(name, kind, CLASS::IN.into(), false);
    packet.questions.push(question);
    packet.build_bytes_vec().unwrap_or_default()
}

/// How long to wait for the answer to a DNS probe. The timeout is short, because a probe delays a
/// container's start and a local server answers immediately.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// Returns whether netpipe's DNS server answers at an address.
pub fn is_netpipe_dns_at(server: IpAddr) -> bool {
    probe_whether_server_is_netpipe(server) == Some(true)
}

/// Returns whether the DNS server at an address is netpipe's, or `None` if no valid answer arrives.
fn probe_whether_server_is_netpipe(server: IpAddr) -> Option<bool> {
    let send_query = || {
        let socket = UdpSocket::bind((default_route_prefix(server).ip(), 0))?;
        socket.connect((server, DNS_PORT))?;
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
        socket.send(&build_probe_query())?;
        let mut answer = [0; MAX_UDP_MESSAGE_BYTES];
        let length = socket.recv(&mut answer)?;
        Ok::<_, std::io::Error>(answer[..length].to_vec())
    };

    let answer = send_query().ok()?;
    let packet = Packet::parse(&answer).ok()?;
    Some(packet.has_flags(PacketFlag::AUTHORITATIVE_ANSWER) && packet.rcode() == RCODE::NoError)
}

#[cfg(test)]
mod tests {
    use super::is_engine_bridge;

    #[test]
    fn only_dockers_own_bridges_are_left_to_it() {
        for name in ["docker0", "br-0a1b2c3d4e5f", "podman1"] {
            assert!(is_engine_bridge(name), "{name}");
        }
        for name in ["br-lan", "br-tenant-blue", "br0"] {
            assert!(!is_engine_bridge(name), "{name}");
        }
    }
}
