//! The DNS server as others find it: its addresses, and the probe that it answers there.

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use ipnetwork::IpNetwork;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, TYPE};

use crate::dns::fallback::Fallbacks;
use crate::firewall;
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, NetworkSpec, everywhere, labels};
use netpipe_sys::link::Link;
use netpipe_sys::netns::Netns;

/// The server's own name, by which a probe recognises netpipe.
pub const ITSELF: &str = "netpipe";

pub fn is_refused(labels: &BTreeMap<String, String>) -> bool {
    labels
        .get(labels::DNS)
        .is_some_and(|text| labels::switch(text) == Some(false))
}

/// Whether a bridge belongs to a container engine, which may run its own DNS server there.
pub fn is_engines(name: &str) -> bool {
    let known = ["cni-", "docker", "podman", "virbr"];
    // Docker names a network's bridge after the network's id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    known.iter().any(|start| name.starts_with(start)) || name.strip_prefix("br-").is_some_and(is_id)
}

/// The addresses at which netpipe answers, each with its bridge: those of netpipe's bridges, and of
/// others that containers are attached to or that a network is on.
pub fn servers(ctx: &Context) -> Result<Vec<(IfName, IpNetwork)>> {
    let registry = ctx.registry()?;
    let networks = registry.networks()?;
    let mut netlink = ctx.host_netlink()?;
    let held = links::addresses(&mut netlink)?;
    let mut servers = Vec::new();
    for link in links::list(&mut netlink)? {
        let Some(name) = link.name.parse().ok().filter(|_| link.is_bridge()) else {
            continue;
        };
        let is_on = |(_, spec): &(_, NetworkSpec)| {
            spec.bridge.as_ref() == Some(&name) && spec.tenant.is_none()
        };
        if links::is_marked(&link)
            || !is_engines(&link.name)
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
fn held_by(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link).ok()?;
        let bridge = bridge.filter(Link::is_bridge)?.index;
        let held = links::addresses(&mut netlink).ok()?.into_iter();
        let own = held.filter(|held| held.link == bridge);
        Some(own.map(|held| held.ip).collect())
    };
    read().unwrap_or_default()
}

/// The first server whose subnet contains an address of the attachment.
fn near(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let own = record.own_addresses();
    let is_near = |server: &&IpNetwork| own.iter().any(|own| server.contains(own.ip()));
    servers.iter().find(is_near).map(IpNetwork::ip)
}

/// The attachment's network, if netpipe is its gateway.
pub fn served(ctx: &Context, record: &AttachmentRecord) -> Option<NetworkSpec> {
    let network = ctx.registry().ok()?.network(record.network.as_ref()?);
    network.ok()?.filter(NetworkSpec::is_served)
}

/// Whether the attachment's list `out` or exit works only with netpipe as its container's DNS server.
pub fn needs_netpipe_dns(ctx: &Context, record: &AttachmentRecord) -> bool {
    let network = record.port_in_tenant().and_then(|_| served(ctx, record));
    network.is_some_and(|it| {
        it.uses_exit()
            || record
                .outbound_list(&it)
                .is_some_and(|it| it.needs_netpipe_dns())
    })
}

/// The attachment's gateway in a served network, that of IPv4 first.
pub fn gateway_for(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let network = served(ctx, record)?;
    let in_subnet = |gateway: &IpAddr| {
        let subnet = network.subnets.iter().find(|it| it.contains(*gateway))?;
        IpNetwork::new(*gateway, subnet.prefix()).ok()
    };
    let mut all: Vec<_> = network.gateways.iter().filter_map(in_subnet).collect();
    all.sort_by_key(IpNetwork::is_ipv6);
    near(record, &all)
}

/// The address at which netpipe would answer an attachment.
fn address_for(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    match record.tenant {
        Some(_) => gateway_for(ctx, record),
        None => near(record, &held_by(ctx, &record.link)),
    }
}

/// netpipe's address, if the attachment can reach it, or has to use it once the server runs.
pub fn server_for(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = address_for(ctx, record)?;
    let place = ctx.place(&record.owner.target, None).ok()?;
    (is_reached(ctx, record, server, &place.netns) || needs_netpipe_dns(ctx, record))
        .then_some(server)
}

/// The same for an attachment whose link is in this namespace.
pub fn server_in(ctx: &Context, record: &AttachmentRecord, netns: &Netns) -> Option<IpAddr> {
    address_for(ctx, record).filter(|server| is_reached(ctx, record, *server, netns))
}

fn is_reached(ctx: &Context, record: &AttachmentRecord, server: IpAddr, netns: &Netns) -> bool {
    // A firewall or a VLAN may be in the way, so query from inside the container.
    let answers = || netns.run(|| is_served(server)).unwrap_or_default();
    if record.tenant.is_some() {
        // Only netpipe's own rules are on the way to a router, so a running server is at most late.
        if answers() {
            return true;
        }
        let is_coming = serves_dns(ctx);
        if is_coming {
            await_answer(ctx, server, answers);
        }
        return is_coming;
    }
    let is_meant = || servers(ctx).is_ok_and(|all| all.iter().any(|(_, own)| own.ip() == server));
    let anybody_answers = || who_answers(server).is_some();
    if !anybody_answers() && serves_dns(ctx) && is_meant() {
        await_answer(ctx, server, anybody_answers);
    }
    if answers() {
        return true;
    }
    if !is_served(server) {
        return false;
    }
    // A lost ARP request is repeated after a second.
    if (0..2).any(|_| answers()) {
        return true;
    }
    let own = record.own_addresses();
    if let Some(client) = own.iter().find(|own| own.is_ipv4() == server.is_ipv4()) {
        firewall::warn(ctx, |survey| {
            survey.dns(record.link.as_str(), client.ip(), server)
        });
    }
    false
}

/// Whether netpipe serves DNS on this host. Its server may be restarting.
pub fn serves_dns(ctx: &Context) -> bool {
    let is_builtin = || agent::status(&ctx.state_dir).is_ok_and(|status| status.dns);
    Fallbacks::of(&ctx.state_dir).is_in_charge()
        || agent::has_builtin_dns(&ctx.state_dir) && is_builtin()
}

/// How long a starting container waits for netpipe to listen on a newly used bridge or router.
const BEGINS: Duration = Duration::from_secs(3);

fn await_answer(ctx: &Context, server: IpAddr, answers: impl Fn() -> bool) {
    let deadline = ctx.interrupt.deadline(BEGINS, BEGINS / 150);
    while deadline.wait().unwrap_or(false) {
        if answers() {
            return;
        }
    }
    ctx.warn(format!("netpipe does not answer DNS at {server}"));
}

/// The probe: a query for the server's own name.
pub fn asks_itself() -> Vec<u8> {
    let mut packet = Packet::new_query(0x6e70);
    let name = Name::new_unchecked(ITSELF);
    let kind = QTYPE::TYPE(TYPE::A);
    let question = simple_dns::Question::new(name, kind, CLASS::IN.into(), false);
    packet.questions.push(question);
    packet.build_bytes_vec().unwrap_or_default()
}

/// The probe's timeout. A container's start waits for it, and a local answer is immediate.
const SOON: Duration = Duration::from_millis(400);

/// Whether netpipe's server answers at an address.
pub fn is_served(server: IpAddr) -> bool {
    who_answers(server) == Some(true)
}

/// Whether the server at an address is netpipe's server; none if nothing answers.
fn who_answers(server: IpAddr) -> Option<bool> {
    let ask = || {
        let socket = UdpSocket::bind((everywhere(server).ip(), 0))?;
        socket.connect((server, 53))?;
        socket.set_read_timeout(Some(SOON))?;
        socket.send(&asks_itself())?;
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
    use super::is_engines;

    #[test]
    fn only_dockers_own_bridges_are_left_to_it() {
        for name in ["docker0", "br-0a1b2c3d4e5f", "podman1"] {
            assert!(is_engines(name), "{name}");
        }
        for name in ["br-lan", "br-tenant-blue", "br0"] {
            assert!(!is_engines(name), "{name}");
        }
    }
}
