//! The DNS server as others find it: its addresses, and the probe that it answers there.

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

/// The server's own name, by which a probe recognises netpipe.
pub const PROBE_QUERY_NAME: &str = "netpipe";

pub fn is_disabled_by_label(labels: &BTreeMap<String, String>) -> bool {
    labels
        .get(labels::DNS_LABEL)
        .is_some_and(|text| labels::parse_bool_label(text) == Some(false))
}

/// Whether a bridge belongs to a container engine, which may run its own DNS server there.
pub fn is_engine_bridge(name: &str) -> bool {
    let known = ["cni-", "docker", "podman", "virbr"];
    // Docker names a network's bridge after the network's id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    known.iter().any(|start| name.starts_with(start)) || name.strip_prefix("br-").is_some_and(is_id)
}

/// The addresses at which netpipe answers, each with its bridge: those of netpipe's bridges, and of
/// others that containers are attached to or that a network is on.
pub fn list_listen_addresses(ctx: &Context) -> Result<Vec<(IfName, IpNetwork)>> {
    let registry = ctx.registry()?;
    let networks = registry.networks()?;
    let mut netlink = ctx.open_host_netlink()?;
    let held = links::list_addresses(&mut netlink)?;
    let mut servers = Vec::new();
    for link in links::list(&mut netlink)? {
        let Some(name) = link.name.parse().ok().filter(|_| link.is_bridge()) else {
            continue;
        };
        let is_on = |(_, spec): &(_, NetworkSpec)| {
            spec.bridge.as_ref() == Some(&name) && spec.tenant.is_none()
        };
        if links::has_owner_mark(&link)
            || !is_engine_bridge(&link.name)
                && (networks.iter().any(is_on) || registry.link_is_used(&name)?)
        {
            let own = held.iter().filter(|held| held.link == link.index);
            let own = own.filter(|held| !held.link_scope && !held.tentative);
            servers.extend(own.map(|held| (name.clone(), held.ip)));
        }
    }
    Ok(servers)
}

/// The addresses of a bridge; empty for any other link.
fn read_bridge_addresses(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.open_host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link).ok()?;
        let bridge = bridge.filter(Link::is_bridge)?.index;
        let held = links::list_addresses(&mut netlink).ok()?.into_iter();
        let own = held.filter(|held| held.link == bridge);
        Some(own.map(|held| held.ip).collect())
    };
    read().unwrap_or_default()
}

/// The first server whose subnet contains an address of the attachment.
fn find_server_in_same_subnet(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let own = record.static_and_leased_addresses();
    let is_near = |server: &&IpNetwork| own.iter().any(|own| server.contains(own.ip()));
    servers.iter().find(is_near).map(IpNetwork::ip)
}

/// The attachment's network, if netpipe is its gateway.
pub fn find_managed_network(ctx: &Context, record: &AttachmentRecord) -> Option<NetworkSpec> {
    let network = ctx.registry().ok()?.network(record.network.as_ref()?);
    network.ok()?.filter(NetworkSpec::is_managed)
}

/// Whether the attachment's list `out` or exit works only with netpipe as its container's DNS server.
pub fn needs_netpipe_dns(ctx: &Context, record: &AttachmentRecord) -> bool {
    let network = record
        .tenant_port_name()
        .and_then(|_| find_managed_network(ctx, record));
    network.is_some_and(|it| {
        it.uses_exit()
            || record
                .effective_outbound_list(&it)
                .is_some_and(|it| it.needs_netpipe_dns())
    })
}

/// The attachment's gateway in a served network, that of IPv4 first.
pub fn find_attachment_gateway(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let network = find_managed_network(ctx, record)?;
    let in_subnet = |gateway: &IpAddr| {
        let subnet = network.subnets.iter().find(|it| it.contains(*gateway))?;
        IpNetwork::new(*gateway, subnet.prefix()).ok()
    };
    let mut all: Vec<_> = network.gateways.iter().filter_map(in_subnet).collect();
    all.sort_by_key(IpNetwork::is_ipv6);
    find_server_in_same_subnet(record, &all)
}

/// The address at which netpipe would answer an attachment.
fn find_server_ip_for_attachment(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    match record.tenant {
        Some(_) => find_attachment_gateway(ctx, record),
        None => find_server_in_same_subnet(record, &read_bridge_addresses(ctx, &record.link)),
    }
}

/// netpipe's address, if the attachment can reach it, or has to use it once the server runs.
pub fn find_usable_netpipe_nameserver(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = find_server_ip_for_attachment(ctx, record)?;
    let place = ctx.resolve_target(&record.owner.target, None).ok()?;
    (probe_from_container(ctx, record, server, &place.netns) || needs_netpipe_dns(ctx, record))
        .then_some(server)
}

/// The same for an attachment whose link is in this namespace.
pub fn find_server_answering_in_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    netns: &Netns,
) -> Option<IpAddr> {
    find_server_ip_for_attachment(ctx, record)
        .filter(|server| probe_from_container(ctx, record, *server, netns))
}

fn probe_from_container(
    ctx: &Context,
    record: &AttachmentRecord,
    server: IpAddr,
    netns: &Netns,
) -> bool {
    // A firewall or a VLAN may be in the way, so query from inside the container.
    let answers = || {
        netns
            .run_inside(|| is_netpipe_dns_at(server))
            .unwrap_or_default()
    };
    if record.tenant.is_some() {
        // Only netpipe's own rules are on the way to a router, so a running server is at most late.
        if answers() {
            return true;
        }
        let is_coming = is_dns_enabled_on_host(ctx);
        if is_coming {
            wait_until_responding(ctx, server, answers);
        }
        return is_coming;
    }
    let is_meant = || {
        list_listen_addresses(ctx).is_ok_and(|all| all.iter().any(|(_, own)| own.ip() == server))
    };
    let anybody_answers = || probe_whether_server_is_netpipe(server).is_some();
    if !anybody_answers() && is_dns_enabled_on_host(ctx) && is_meant() {
        wait_until_responding(ctx, server, anybody_answers);
    }
    if answers() {
        return true;
    }
    if !is_netpipe_dns_at(server) {
        return false;
    }
    // A lost ARP request is repeated after a second.
    if (0..2).any(|_| answers()) {
        return true;
    }
    let own = record.static_and_leased_addresses();
    if let Some(client) = own.iter().find(|own| own.is_ipv4() == server.is_ipv4()) {
        firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_dns(record.link.as_str(), client.ip(), server)
        });
    }
    false
}

/// Whether netpipe serves DNS on this host. Its server may be restarting.
pub fn is_dns_enabled_on_host(ctx: &Context) -> bool {
    let is_builtin = || agent::query_status(&ctx.state_dir).is_ok_and(|status| status.dns);
    FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active()
        || agent::is_old_agent_serving_dns(&ctx.state_dir) && is_builtin()
}

/// How long a starting container waits for netpipe to listen on a newly used bridge or router.
const LISTEN_START_TIMEOUT: Duration = Duration::from_secs(3);

fn wait_until_responding(ctx: &Context, server: IpAddr, answers: impl Fn() -> bool) {
    let deadline = ctx
        .interrupt
        .retry_timer(LISTEN_START_TIMEOUT, LISTEN_START_TIMEOUT / 150);
    while deadline.sleep_before_retry().unwrap_or(false) {
        if answers() {
            return;
        }
    }
    ctx.warn(format!("netpipe does not answer DNS at {server}"));
}

/// The probe: a query for the server's own name.
pub fn build_probe_query() -> Vec<u8> {
    let mut packet = Packet::new_query(0x6e70);
    let name = Name::new_unchecked(PROBE_QUERY_NAME);
    let kind = QTYPE::TYPE(TYPE::A);
    let question = simple_dns::Question::new(name, kind, CLASS::IN.into(), false);
    packet.questions.push(question);
    packet.build_bytes_vec().unwrap_or_default()
}

/// The probe's timeout. A container's start waits for it, and a local answer is immediate.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// Whether netpipe's server answers at an address.
pub fn is_netpipe_dns_at(server: IpAddr) -> bool {
    probe_whether_server_is_netpipe(server) == Some(true)
}

/// Whether the server at an address is netpipe's server; none if nothing answers.
fn probe_whether_server_is_netpipe(server: IpAddr) -> Option<bool> {
    let ask = || {
        let socket = UdpSocket::bind((default_route_prefix(server).ip(), 0))?;
        socket.connect((server, 53))?;
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
        socket.send(&build_probe_query())?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer)?;
        Ok::<_, std::io::Error>(answer[..length].to_vec())
    };
    let answer = ask().ok()?;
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
