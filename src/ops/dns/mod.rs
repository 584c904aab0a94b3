//! The names of attached containers, which the agent serves by DNS (RFC 1035).
//!
//! All hosts that share a store know the same names. A name is `CONTAINER` or `CONTAINER.NETWORK`.

pub mod docker;
mod hosts;
mod message;
mod names;
mod rationed;
pub mod start;
mod upstream;
mod wire;

pub use hosts::Hosts;
pub use message::{DATAGRAM, Message, SMALLEST, Verdict};
pub use names::{Account, Edit, Named, Names};
pub use upstream::Upstream;
pub use wire::{
    Asker, Reply, answer, asks_itself, failure, for_ipv4, from_hosts, is_probe, is_served,
    who_answers,
};

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use super::Context;
use super::context::links;
use crate::error::Result;
use crate::ops::context::agent;
use crate::registry::record::AttachmentRecord;
use crate::spec::{IfName, NetworkSpec};
use crate::sys::link::Link;
use crate::sys::procfile;
use rationed::Rationed;

/// Whether this process serves DNS.
pub static ANSWERS: AtomicBool = AtomicBool::new(false);

/// A container with this label set to `false` keeps its own DNS servers.
pub const LABEL: &str = "netpipe.dns";

/// Whether a bridge belongs to a container engine, which may run its own DNS server there.
fn is_engines(name: &str) -> bool {
    let known = ["cni-", "docker", "podman", "virbr"];
    // Docker names a network's bridge after the network's id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    known.iter().any(|start| name.starts_with(start)) || name.strip_prefix("br-").is_some_and(is_id)
}

/// The addresses at which the agent answers, each with its bridge: those of netpipe's bridges, and of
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
        let is_on = |(_, spec): &(_, NetworkSpec)| spec.bridge.as_ref() == Some(&name);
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

/// Whether a socket of this host has port 53 at one of the agent's addresses, or at all addresses.
pub fn is_shared(server: IpAddr) -> bool {
    // proc_net(5) has an address as words in the machine's order.
    let words = match server {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words = words.as_chunks().0.iter();
    let own = words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    let own = own.collect::<Vec<_>>().concat();
    let is_it = |local: &String| *local == own || local.bytes().all(|digit| digit == b'0');
    AT_PORT_53.get(at_port_53).iter().any(is_it)
}

/// The list of sockets grows with the open questions, and is read for each that finds nothing.
static AT_PORT_53: Rationed<Vec<String>> = Rationed::new();

/// The addresses of this host's UDP sockets with port 53.
fn at_port_53() -> Vec<String> {
    let read = |file| procfile::read(format!("/proc/thread-self/net/{file}")).unwrap_or_default();
    let all = ["udp", "udp6"].map(read).concat();
    let lines = all.lines();
    let locals = lines.filter_map(|line| line.split_whitespace().nth(1)?.strip_suffix(":0035"));
    locals.map(ToOwned::to_owned).collect()
}

/// The addresses of a bridge; empty for any other link.
fn held_by(ctx: &Context, link: &IfName) -> Vec<IpNetwork> {
    let read = || {
        let mut netlink = ctx.host_netlink().ok()?;
        let bridge = links::find(&mut netlink, link).ok()?;
        let bridge = bridge.filter(Link::is_bridge)?.index;
        let held = links::addresses(&mut netlink).ok()?.into_iter();
        Some(
            held.filter(|held| held.link == bridge)
                .map(|held| held.ip)
                .collect(),
        )
    };
    read().unwrap_or_default()
}

/// The first server whose subnet contains an address of the attachment.
fn near(record: &AttachmentRecord, servers: &[IpNetwork]) -> Option<IpAddr> {
    let own = record.own_addresses();
    let is_near = |server: &&IpNetwork| own.iter().any(|own| server.contains(own.ip()));
    servers.iter().find(is_near).map(IpNetwork::ip)
}

/// The agent's address, if the attachment can reach it.
pub fn server_for(ctx: &Context, record: &AttachmentRecord) -> Option<IpAddr> {
    let server = near(record, &held_by(ctx, &record.link))?;
    await_answer(ctx, server);
    // A firewall or a VLAN may be in the way, so query from inside the container.
    let place = ctx.place(&record.owner.target, None).ok()?;
    let is_reached = place.netns.run(|| is_served(server)).ok()?;
    if !is_reached && who_answers(server) == Some(true) {
        let own = record.own_addresses();
        let client = own
            .iter()
            .map(IpNetwork::ip)
            .find(|ip| ip.is_ipv4() == server.is_ipv4())?;
        super::firewall::warn(ctx, |survey| {
            survey.dns(record.link.as_str(), client, server)
        });
    }
    is_reached.then_some(server)
}

/// How long a starting container waits for the agent to listen on a newly used bridge.
const BEGINS: Duration = Duration::from_secs(1);

fn await_answer(ctx: &Context, server: IpAddr) {
    let end = Instant::now() + BEGINS;
    let is_meant = || servers(ctx).is_ok_and(|all| all.iter().any(|(_, own)| own.ip() == server));
    let says = || agent::status(&ctx.state_dir).is_ok_and(|status| status.dns);
    let answers = || ANSWERS.load(Ordering::Relaxed) || says();
    if who_answers(server).is_some() || !answers() || !is_meant() {
        return;
    }
    while Instant::now() < end && ctx.interrupt.pause(BEGINS / 50).is_ok() {
        if who_answers(server).is_some() {
            return;
        }
    }
    ctx.warn(format!("the agent does not answer DNS at {server}"));
}

#[cfg(test)]
mod properties;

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
