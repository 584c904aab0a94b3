//! Checks the paths between the hosts before any of them is changed: their ports, firewalls and addresses.

use std::net::IpAddr;

use super::protocol::{InstallerReply, InstallerRequest};
use super::session::{InstallerSession, unexpected_reply_error};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_fabric::FabricPreflightConfig;
use netpipe_host::firewall_check::sample_external_address;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::is_public_ip;
use netpipe_sys::wait_notice::print;

fn send_installer_request(
    host: &mut InstallerSession,
    request: &InstallerRequest,
) -> Result<InstallerReply> {
    let reply = host.send_and_receive(request);
    reply.map_err(|error| error.with_prefix(&format!("cannot add `{}`", host.label)))
}

/// The addresses from which the host at `own` gets the packets of the other hosts.
fn predict_peer_source_ips_after_nat(own: IpAddr, hosts: &[IpAddr]) -> Vec<IpAddr> {
    // A private address is translated on its way to a public one, and the result is not known here.
    let seen = |&ip: &IpAddr| {
        if is_public_ip(own) && !is_public_ip(ip) {
            sample_external_address(own.is_ipv6())
        } else {
            ip
        }
    };
    hosts.iter().filter(|ip| **ip != own).map(seen).collect()
}

/// Plans a new fabric at the address that SSH has reported, if a host cannot reach this one's own.
fn plan_manager_at_nat_ip_if_unreachable(
    needs: &mut FabricPreflightConfig,
    host: &mut InstallerSession,
) {
    let own = needs.managers()[0];
    let differs = |ip: &IpAddr| *ip != own && ip.is_ipv6() == own.is_ipv6();
    if let Some(seen) = host.client.filter(differs)
        && host
            .send_and_expect_done(&InstallerRequest::Connect(needs.clone()))
            .is_err()
    {
        needs.set_manager_address(seen);
        // If a firewall stops both, its rules have to name the public address.
        let is_likely = is_public_ip(seen) && !is_public_ip(own);
        if !is_likely
            && host
                .send_and_expect_done(&InstallerRequest::Connect(needs.clone()))
                .is_err()
        {
            needs.set_manager_address(own);
        }
    }
}

/// The hint for a host that reaches no manager. Another address would cut this host off from any others.
/// `is_guessed` tells that [`plan_manager_at_nat_ip_if_unreachable`] has chosen the address.
fn unreachable_manager_hint(
    needs: &FabricPreflightConfig,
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
pub fn check_new_hosts_can_reach_fabric(
    ctx: &Context,
    needs: &mut FabricPreflightConfig,
    mut new: Vec<&mut InstallerSession>,
    advertise: Option<IpAddr>,
) -> Result<()> {
    let planned = needs.managers().to_vec();
    let mut all = if ctx.membership.is_some() {
        let hosts = FabricHosts::read(ctx.records.kv()?)?.0;
        hosts.values().map(|(_, it)| it.address).collect()
    } else {
        new.iter_mut()
            .for_each(|host| plan_manager_at_nat_ip_if_unreachable(needs, host));
        needs.managers().to_vec()
    };
    let known = all.len();
    let is_guessed = needs.managers() != planned;
    for host in &mut new {
        let InstallerReply::Address(address) =
            send_installer_request(host, &InstallerRequest::Check(needs.clone()))?
        else {
            return Err(unexpected_reply_error());
        };
        all.push(advertise.unwrap_or(address));
    }
    let own = ctx.membership.as_ref().map_or(all[0], |own| own.address);
    let here = needs.check_firewall(ctx, &predict_peer_source_ips_after_nat(own, &all[known..]));
    // Only the path to this host decides whether a host joins.
    let mut is_fatal = here.blocked.iter().any(|ip| all.contains(ip));
    let mut closed = vec![("this host".to_owned(), here)];
    let mut failure = None;
    for (host, address) in new.iter_mut().zip(&all[known..]) {
        let request = InstallerRequest::Firewall(
            needs.clone(),
            predict_peer_source_ips_after_nat(*address, &all),
        );
        if let InstallerReply::Closed(found) = send_installer_request(host, &request)? {
            is_fatal |= found.blocked.contains(&own);
            closed.push((format!("`{}`", host.label), found));
        }
        failure = failure.or_else(|| {
            let error =
                send_installer_request(host, &InstallerRequest::Connect(needs.clone())).err()?;
            Some(error.with_hint(unreachable_manager_hint(
                needs,
                host.client,
                known > 1,
                is_guessed,
            )))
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
        Some(error) => return Err(error.with_hint(rules.join("\n"))),
        None => {}
    }
    let exposed = needs
        .transport()
        .unencrypted_traffic_warning(&all)
        .filter(|_| !new.is_empty());
    let exposed = exposed
        .map(|it| format!("{it}; to encrypt it, create the fabric with --transport wireguard"));
    for text in rules.into_iter().chain(exposed) {
        print(&format!("warning: {text}"));
    }
    Ok(())
}
