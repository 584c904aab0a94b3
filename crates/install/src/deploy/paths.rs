//! Checks the paths between the hosts before any of them is changed: their ports, firewalls and addresses.

use std::net::IpAddr;

use super::protocol::{Reply, Request};
use super::session::{Session, unexpected};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_fabric::Requirements;
use netpipe_host::firewall::anybody;
use netpipe_registry::fabric::Hosts;
use netpipe_spec::is_public;
use netpipe_sys::patience::tell;

fn ask(host: &mut Session, request: &Request) -> Result<Reply> {
    let reply = host.query(request);
    reply.map_err(|error| error.while_doing(&format!("cannot add `{}`", host.label)))
}

/// The addresses from which the host at `own` gets the packets of the other hosts.
fn seen_by(own: IpAddr, hosts: &[IpAddr]) -> Vec<IpAddr> {
    // A private address is translated on its way to a public one, and the result is not known here.
    let seen = |&ip: &IpAddr| match is_public(own) && !is_public(ip) {
        true => anybody(own.is_ipv6()),
        false => ip,
    };
    hosts.iter().filter(|ip| **ip != own).map(seen).collect()
}

/// Plans a new fabric at the address that SSH has reported, if a host cannot reach this one's own.
fn pass_nat(needs: &mut Requirements, host: &mut Session) {
    let own = needs.managers()[0];
    let differs = |ip: &IpAddr| *ip != own && ip.is_ipv6() == own.is_ipv6();
    if let Some(seen) = host.client.filter(differs)
        && host.ask(&Request::Connect(needs.clone())).is_err()
    {
        needs.advertise(seen);
        // If a firewall stops both, its rules have to name the public address.
        let is_likely = is_public(seen) && !is_public(own);
        if !is_likely && host.ask(&Request::Connect(needs.clone())).is_err() {
            needs.advertise(own);
        }
    }
}

/// The hint for a host that reaches no manager. Another address would cut this host off from any others.
/// `is_guessed` tells that [`pass_nat`] has chosen the address.
fn other_way(
    needs: &Requirements,
    seen: Option<IpAddr>,
    has_others: bool,
    is_guessed: bool,
) -> String {
    if has_others {
        return "it needs a route to the addresses that the fabric uses, such as a VPN".into();
    }
    if let Some(seen) = seen.filter(|ip| is_guessed && needs.managers().contains(ip)) {
        return format!(
            "SSH reports {seen} as this host's address; if it belongs to a shared router or a jump host, \
             run `netpipe fabric init --transport wireguard` on a host that all others reach, and join from here with its token"
        );
    }
    let seen = seen.filter(|ip| !needs.managers().contains(ip));
    let address = seen.map_or("ADDRESS".into(), |ip| ip.to_string());
    format!(
        "if other hosts reach this one only at {address}, first run: netpipe fabric init --advertise {address} --transport {}",
        needs.transport()
    )
}

/// Fails if a new host certainly could not join, with the rules that all hosts' firewalls lack.
pub fn check(
    ctx: &Context,
    needs: &mut Requirements,
    mut new: Vec<&mut Session>,
    advertise: Option<IpAddr>,
) -> Result<()> {
    let planned = needs.managers().to_vec();
    let mut all = if ctx.membership.is_some() {
        let hosts = Hosts::read(ctx.records.kv()?)?.0;
        hosts.values().map(|(_, it)| it.address).collect()
    } else {
        new.iter_mut().for_each(|host| pass_nat(needs, host));
        needs.managers().to_vec()
    };
    let (known, is_guessed) = (all.len(), needs.managers() != planned);
    for host in &mut new {
        let Reply::Address(address) = ask(host, &Request::Check(needs.clone()))? else {
            return Err(unexpected());
        };
        all.push(advertise.unwrap_or(address));
    }
    let own = ctx.membership.as_ref().map_or(all[0], |own| own.address);
    let here = needs.check_firewall(ctx, &seen_by(own, &all[known..]));
    // Only the path to this host decides whether a host joins.
    let mut is_fatal = here.blocked.iter().any(|ip| all.contains(ip));
    let mut closed = vec![("this host".to_owned(), here)];
    let mut failure = None;
    for (host, address) in new.iter_mut().zip(&all[known..]) {
        let request = Request::Firewall(needs.clone(), seen_by(*address, &all));
        if let Reply::Closed(found) = ask(host, &request)? {
            is_fatal |= found.blocked.contains(&own);
            closed.push((format!("`{}`", host.label), found));
        }
        failure = failure.or_else(|| {
            let error = ask(host, &Request::Connect(needs.clone())).err()?;
            Some(error.hint(other_way(needs, host.client, known > 1, is_guessed)))
        });
    }
    closed.retain(|(_, it)| !it.rules.is_empty());
    let rules = closed.iter().map(|(host, it)| {
        format!(
            "the firewall of {host} is closed; to open it for the other hosts, run there:\n  {}",
            it.rules.join("\n  ")
        )
    });
    let mut rules = Vec::from_iter(rules);
    if known > 1 && !rules.is_empty() {
        rules.push("the fabric's other hosts need such rules for the new addresses too; `netpipe status` prints them afterwards".into());
    }
    let dropped = is_fatal.then(|| Error::failed("a firewall drops the tunnel's packets"));
    match failure.or(dropped) {
        Some(error) if rules.is_empty() => return Err(error),
        Some(error) => return Err(error.hint(rules.join("\n"))),
        None => {}
    }
    let exposed = needs.transport().exposure(&all).filter(|_| !new.is_empty());
    let exposed = exposed
        .map(|it| format!("{it}; to encrypt it, create the fabric with --transport wireguard"));
    for text in rules.into_iter().chain(exposed) {
        tell(&format!("warning: {text}"));
    }
    Ok(())
}
