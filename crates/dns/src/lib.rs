//! The DNS server, and the names of containers and services that it serves (RFC 1035). It must not know the
//! agent's queue, or how containers are attached.
//!
//! All hosts that share a store know the same names. A name is `CONTAINER` or `CONTAINER.NETWORK`.
//! Each tenant has names of its own, and all networks without a tenant have theirs together.

mod container;
mod directory;
mod history;
mod hosts;
mod index;
mod joined;
mod liveness;
pub mod lookups;
mod message;
mod named;
mod names;
mod newest;
mod owners;
mod policy;
pub mod quota;
mod rationed;
mod reserved;
pub mod sandbox;
mod sandboxes;
mod saved_lines;
mod seat;
pub mod server;
mod services;
mod tasks;
mod view;
mod wire;

pub use directory::Directory;
pub use liveness::Liveness;
pub use named::Named;
pub use names::Names;
pub use netpipe_host::dns::server::{is_served, needs_netpipe_dns, server_for, servers};
pub use sandboxes::Sandboxes;

use std::net::IpAddr;

use container::{Container, Containers};
use history::History;
use hosts::Hosts;
use index::Edit;
use joined::{JoinedLinks, Notice};
use message::{DATAGRAM, Message, SMALLEST, Verdict};
use names::Account;
use netpipe_host::dns::server::asks_itself;
use netpipe_host::dns::upstream::Upstream;
use netpipe_sys::netlink::attribute::octets;
use netpipe_sys::procfile;
use newest::Newest;
use policy::{Policy, Resolves};
use rationed::Rationed;
use tasks::Withheld;
use view::View;
use wire::{
    Asker, Reply, Subject, addresses, answer, failure, for_ipv4, from_hosts, is_probe, name,
    refusal, subject,
};

/// Whether a socket of this host has port 53 at one of netpipe's addresses, or at all addresses.
fn is_shared(server: IpAddr) -> bool {
    // proc_net(5) has an address as words in the machine's order.
    let bytes = octets(server);
    let words = bytes.as_chunks().0.iter();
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

#[cfg(test)]
mod properties;
