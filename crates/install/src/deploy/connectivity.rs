//! Checks connectivity between the hosts before any of them is changed: their ports, firewalls and
//! addresses. A manager is a host of the fabric to which a new host connects in order to join.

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

/// Predicts the source addresses that the host at `receiver` will see on packets from the other
/// `hosts`.
fn predict_peer_source_ips_after_nat(receiver: IpAddr, hosts: &[IpAddr]) -> Vec<IpAddr> {
    // NAT translates a private address on its way to a public one. The result is unknown here, so
    // use a sample address.
    let source_as_seen = |&ip: &IpAddr| {
        if is_public_ip(receiver) && !is_public_ip(ip) {
            sample_external_address(receiver.is_ipv6())
        } else {
            ip
        }
    };
    hosts
        .iter()
        .filter(|ip| **ip != receiver)
        .map(source_as_seen)
        .collect()
}

/// If `host` cannot reach this host's own address, plans the new fabric's manager at the address
/// that its SSH server sees for this host. Keeps that change only if the new address works, or if
/// NAT is likely.
fn plan_manager_at_nat_ip_if_unreachable(
    requirements: &mut FabricPreflightConfig,
    host: &mut InstallerSession,
) {
    let local_address = requirements.managers()[0];
    let is_alternative =
        |ip: &IpAddr| *ip != local_address && ip.is_ipv6() == local_address.is_ipv6();
    let Some(nat_address) = host.client.filter(is_alternative) else {
        return;
    };
    if can_reach_manager(host, requirements) {
        return;
    }

    requirements.set_manager_address(nat_address);
    // If neither address works, keep the public one when NAT is likely, because the suggested
    // firewall rules must name it.
    let is_nat_likely = is_public_ip(nat_address) && !is_public_ip(local_address);
    if !is_nat_likely && !can_reach_manager(host, requirements) {
        requirements.set_manager_address(local_address);
    }
}

fn can_reach_manager(host: &mut InstallerSession, requirements: &FabricPreflightConfig) -> bool {
    host.send_and_expect_done(&InstallerRequest::Connect(requirements.clone()))
        .is_ok()
}

/// Returns the hint for a host that cannot reach any manager. A different manager address is
/// suggested only if the fabric has no other hosts, because changing the address would cut those
/// off. `is_guessed` means that [`plan_manager_at_nat_ip_if_unreachable`] chose the address.
fn unreachable_manager_hint(
    requirements: &FabricPreflightConfig,
    ssh_client_address: Option<IpAddr>,
    has_other_hosts: bool,
    is_guessed: bool,
) -> String {
    if has_other_hosts {
        return "it needs a route to the addresses that the fabric uses, such as a VPN".into();
    }
    if let Some(ssh_client_address) =
        ssh_client_address.filter(|ip| is_guessed && requirements.managers().contains(ip))
    {
        return format!(
            "SSH reports {ssh_client_address} as this host's address; if it belongs to a shared \
             router or a jump host, run `netpipe fabric init --transport wireguard` on a host \
             that all others reach, and join from here with its token"
        );
    }

    let ssh_client_address = ssh_client_address.filter(|ip| !requirements.managers().contains(ip));
    let address = ssh_client_address.map_or("ADDRESS".into(), |ip| ip.to_string());
    format!(
        "if other hosts reach this one only at {address}, first run: netpipe fabric init \
         --advertise {address} --transport {}",
        requirements.transport()
    )
}

/// Fails if a new host certainly could not join. The error's hints list the firewall rules that
/// each host lacks.
pub fn check_new_hosts_can_reach_fabric(
    ctx: &Context,
    requirements: &mut FabricPreflightConfig,
    mut new_hosts: Vec<&mut InstallerSession>,
    advertise: Option<IpAddr>,
) -> Result<()> {
    // Collect the addresses of the existing hosts, and then those of the new hosts.
    let planned = requirements.managers().to_vec();
    let mut addresses = if ctx.membership.is_some() {
        let hosts = FabricHosts::read(ctx.records.kv()?)?.0;
        hosts.values().map(|(_, vtep)| vtep.address).collect()
    } else {
        for host in &mut new_hosts {
            plan_manager_at_nat_ip_if_unreachable(requirements, host);
        }
        requirements.managers().to_vec()
    };
    let existing_count = addresses.len();
    let has_other_hosts = existing_count > 1;
    let is_guessed = requirements.managers() != planned;

    for host in &mut new_hosts {
        let InstallerReply::Address(address) =
            send_installer_request(host, &InstallerRequest::Check(requirements.clone()))?
        else {
            return Err(unexpected_reply_error());
        };
        addresses.push(advertise.unwrap_or(address));
    }

    // Check this host's firewall.
    let local_address = ctx
        .membership
        .as_ref()
        .map_or(addresses[0], |membership| membership.address);
    let local_rules = requirements.check_firewall(
        ctx,
        &predict_peer_source_ips_after_nat(local_address, &addresses[existing_count..]),
    );
    // A blocked path is fatal only if it leads to or from this host.
    let mut is_fatal = local_rules.blocked.iter().any(|ip| addresses.contains(ip));
    let mut missing_rules = vec![("this host".to_owned(), local_rules)];
    let mut failure = None;

    // Check each new host's firewall, and its connection to a manager until one fails.
    for (host, address) in new_hosts.iter_mut().zip(&addresses[existing_count..]) {
        let request = InstallerRequest::Firewall(
            requirements.clone(),
            predict_peer_source_ips_after_nat(*address, &addresses),
        );
        if let InstallerReply::Closed(host_rules) = send_installer_request(host, &request)? {
            if host_rules.blocked.contains(&local_address) {
                is_fatal = true;
            }
            missing_rules.push((format!("`{}`", host.label), host_rules));
        }

        if failure.is_some() {
            continue;
        }
        let connect = InstallerRequest::Connect(requirements.clone());
        if let Err(error) = send_installer_request(host, &connect) {
            let hint =
                unreachable_manager_hint(requirements, host.client, has_other_hosts, is_guessed);
            failure = Some(error.with_hint(hint));
        }
    }

    // Report the missing rules: as a hint if the hosts cannot join, and otherwise as warnings.
    missing_rules.retain(|(_, missing)| !missing.rules.is_empty());
    let rules = missing_rules.iter().map(|(host, missing)| {
        format!(
            "the firewall of {host} is closed; to open it for the other hosts, run there:\n  {}",
            missing.rules.join("\n  ")
        )
    });
    let mut rules = Vec::from_iter(rules);
    if has_other_hosts && !rules.is_empty() {
        rules.push(
            "the fabric's other hosts need such rules for the new addresses too; `netpipe \
             status` prints them afterwards"
                .into(),
        );
    }

    let firewall_error = is_fatal.then(|| Error::failed("a firewall drops the tunnel's packets"));
    match failure.or(firewall_error) {
        Some(error) if rules.is_empty() => return Err(error),
        Some(error) => return Err(error.with_hint(rules.join("\n"))),
        None => {}
    }

    for text in rules {
        print(&format!("warning: {text}"));
    }
    if !new_hosts.is_empty()
        && let Some(warning) = requirements
            .transport()
            .unencrypted_traffic_warning(&addresses)
    {
        let text =
            format!("{warning}; to encrypt it, create the fabric with --transport wireguard");
        print(&format!("warning: {text}"));
    }
    Ok(())
}
