//! Checks, before `netpipe fabric add` changes any host, that the hosts will be able to reach each
//! other. A working SSH login proves little, because a fabric needs other ports, in both
//! directions.
//!
//! `requirements` has the settings of the fabric, which may exist or merely be planned.

use std::net::IpAddr;

use super::protocol::{InstallerReply, InstallerRequest};
use super::session::{InstallerSession, unexpected_reply_error};
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_fabric::{FabricPreflightConfig, MissingFirewallRules};
use netpipe_host::firewall_check::sample_external_address;
use netpipe_observe::fabric::ENCRYPT_HINT;
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::is_public_ip;
use netpipe_sys::wait_notice::print;

/// Fails if a new host certainly could not join. The error's hints list the firewall rules that
/// each host lacks.
pub fn check_new_hosts_can_reach_fabric(
    ctx: &Context,
    requirements: &mut FabricPreflightConfig,
    mut new_hosts: Vec<&mut InstallerSession>,
    advertise: Option<IpAddr>,
) -> Result<()> {
    let addresses = test_hosts_and_choose_addresses(ctx, requirements, &mut new_hosts, advertise)?;
    let obstacles =
        find_firewall_and_connection_problems(ctx, requirements, &mut new_hosts, &addresses)?;
    fail_or_warn_of_missing_firewall_rules(obstacles, &addresses)?;

    if !new_hosts.is_empty()
        && let Some(warning) = requirements.transport().unencrypted_traffic_warning(&addresses.list)
    {
        print(&format!("warning: {warning}; {ENCRYPT_HINT}"));
    }
    Ok(())
}

/// The addresses that the hosts have, or will have, in the fabric.
struct HostAddresses {
    /// The addresses of the existing hosts, followed by those of the new hosts.
    list: Vec<IpAddr>,
    existing_count: usize,
    /// Whether the manager's planned address was replaced by the one that a new host's SSH server
    /// sees for this host (`plan_manager_at_nat_ip_if_unreachable`).
    is_manager_guessed: bool,
}

impl HostAddresses {
    fn addresses_of_new_hosts(&self) -> &[IpAddr] {
        &self.list[self.existing_count..]
    }

    fn has_other_hosts(&self) -> bool {
        self.existing_count > 1
    }
}

struct Obstacles {
    /// The firewall rules that each host lacks, with the host's name in messages.
    missing_rules: Vec<(String, MissingFirewallRules)>,
    /// Whether a firewall blocks a path to or from this host. Other blocked paths are not fatal.
    is_local_path_blocked: bool,
    /// The error of the first new host that cannot connect to a manager.
    connect_error: Option<Error>,
}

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
    hosts.iter().filter(|ip| **ip != receiver).map(source_as_seen).collect()
}

/// If the new host `host` cannot reach this host's own address, plans the new fabric's manager at
/// the client address that `host`'s SSH server sees. Keeps that change only if the new address
/// works, or if NAT is likely.
fn plan_manager_at_nat_ip_if_unreachable(
    requirements: &mut FabricPreflightConfig,
    host: &mut InstallerSession,
) {
    // A planned fabric has one manager, which is this host.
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
    host.send_and_expect_done(&InstallerRequest::Connect(requirements.clone())).is_ok()
}

/// Returns the hint for a host that cannot reach any manager. A different manager address is
/// suggested only if the fabric has no other hosts, because changing the address would cut those
/// off.
fn unreachable_manager_hint(
    requirements: &FabricPreflightConfig,
    ssh_client_address: Option<IpAddr>,
    addresses: &HostAddresses,
) -> String {
    if addresses.has_other_hosts() {
        return "it needs a route to the addresses that the fabric uses, such as a VPN".into();
    }
    // The address that SSH reports for this host may already have been tried as the manager's, and
    // have failed too.
    if let Some(ssh_client_address) = ssh_client_address
        && addresses.is_manager_guessed
        && requirements.managers().contains(&ssh_client_address)
    {
        return format!(
            "SSH reports {ssh_client_address} as this host's address; if it belongs to a shared \
             router or a jump host, run `netpipe fabric init` on a host \
             that all others reach, and join from here with its token"
        );
    }

    // Suggest the address that SSH reports, unless the connection to that address has just failed.
    let ssh_client_address = ssh_client_address.filter(|ip| !requirements.managers().contains(ip));
    let address = ssh_client_address.map_or("ADDRESS".into(), |ip| ip.to_string());
    format!(
        "if other hosts reach this one only at {address}, first run: {}",
        command!(
            "netpipe fabric init --advertise",
            address,
            "--transport",
            requirements.transport()
        )
    )
}

/// Collects the hosts' addresses. A new host checks its kernel and ports before it reports its
/// address. If the fabric is only planned, its manager's address in `requirements` may change.
fn test_hosts_and_choose_addresses(
    ctx: &Context,
    requirements: &mut FabricPreflightConfig,
    new_hosts: &mut [&mut InstallerSession],
    advertise: Option<IpAddr>,
) -> Result<HostAddresses> {
    let planned_managers = requirements.managers().to_vec();
    // Start with the existing hosts. If the fabric is only planned, that is just this host, whose
    // address may have to change because of NAT.
    let mut addresses = if ctx.membership.is_some() {
        let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
        hosts.values().map(|(_, tunnel_endpoint)| tunnel_endpoint.address).collect()
    } else {
        for host in &mut *new_hosts {
            plan_manager_at_nat_ip_if_unreachable(requirements, host);
        }
        requirements.managers().to_vec()
    };
    let existing_count = addresses.len();

    for host in new_hosts {
        let request = InstallerRequest::Check(requirements.clone());
        let InstallerReply::Address(address) = send_installer_request(host, &request)? else {
            return Err(unexpected_reply_error());
        };
        addresses.push(advertise.unwrap_or(address));
    }

    Ok(HostAddresses {
        list: addresses,
        existing_count,
        is_manager_guessed: requirements.managers() != planned_managers,
    })
}

/// Checks the firewalls of this host and the new hosts, and each new host's connection to a
/// manager until one fails.
fn find_firewall_and_connection_problems(
    ctx: &Context,
    requirements: &FabricPreflightConfig,
    new_hosts: &mut [&mut InstallerSession],
    addresses: &HostAddresses,
) -> Result<Obstacles> {
    // Without a fabric, this host's address is the first in the list.
    let local_address =
        ctx.membership.as_ref().map_or(addresses.list[0], |membership| membership.address);
    let local_peers =
        predict_peer_source_ips_after_nat(local_address, addresses.addresses_of_new_hosts());
    let local_rules = requirements.check_firewall(ctx, &local_peers);
    let mut obstacles = Obstacles {
        // `blocked` may also hold the sample addresses that stand in for NAT. Only a real host's
        // address counts.
        is_local_path_blocked: local_rules.blocked.iter().any(|ip| addresses.list.contains(ip)),
        missing_rules: vec![("this host".to_owned(), local_rules)],
        connect_error: None,
    };

    for (host, address) in new_hosts.iter_mut().zip(addresses.addresses_of_new_hosts()) {
        let peers = predict_peer_source_ips_after_nat(*address, &addresses.list);
        let request = InstallerRequest::Firewall(requirements.clone(), peers);
        // `Closed` is the normal reply. It lists no rules if the firewall is open.
        if let InstallerReply::Closed(host_rules) = send_installer_request(host, &request)? {
            if host_rules.blocked.contains(&local_address) {
                obstacles.is_local_path_blocked = true;
            }
            obstacles.missing_rules.push((format!("`{}`", host.label), host_rules));
        }

        if obstacles.connect_error.is_some() {
            continue;
        }
        let connect = InstallerRequest::Connect(requirements.clone());
        if let Err(error) = send_installer_request(host, &connect) {
            let hint = unreachable_manager_hint(requirements, host.client, addresses);
            obstacles.connect_error = Some(error.with_hint(hint));
        }
    }
    Ok(obstacles)
}

/// Fails if the obstacles keep a host from joining, with the missing firewall rules as a hint.
/// Otherwise prints those rules as warnings.
fn fail_or_warn_of_missing_firewall_rules(
    obstacles: Obstacles,
    addresses: &HostAddresses,
) -> Result<()> {
    let advice = describe_missing_rules(&obstacles, addresses);
    let error = match obstacles.connect_error {
        Some(error) => error,
        None if obstacles.is_local_path_blocked => {
            Error::failed("a firewall drops the tunnel's packets")
        }
        None => {
            for text in advice {
                print(&format!("warning: {text}"));
            }
            return Ok(());
        }
    };

    if advice.is_empty() {
        return Err(error);
    }
    Err(error.with_hint(advice.join("\n")))
}

fn describe_missing_rules(obstacles: &Obstacles, addresses: &HostAddresses) -> Vec<String> {
    let mut messages = Vec::new();
    for (host, missing) in &obstacles.missing_rules {
        if missing.rules.is_empty() {
            continue;
        }
        messages.push(format!(
            "the firewall of {host} is closed; to open it for the other hosts, run there:\n  {}",
            missing.rules.join("\n  ")
        ));
    }

    if addresses.has_other_hosts() && !messages.is_empty() {
        messages.push(
            "the fabric's other hosts need such rules for the new addresses too; `netpipe \
                 status` prints them afterwards"
                .into(),
        );
    }
    messages
}
