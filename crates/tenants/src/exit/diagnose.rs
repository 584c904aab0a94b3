//! Explains why a tenant's exit does not work on this host, or does not reach the host's DNS
//! server. The cause is in the host's configuration, which no repair changes, so each fault has a
//! hint.

use std::net::SocketAddr;

use super::desired::{ExitUnavailable, HostRoutingState, ResolvedExit};
use crate::{exit, lookup};
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_spec::{TenantName, join_with_commas};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::Route;

#[derive(Debug)]
pub struct ExitFault {
    pub message: String,
    pub hint: String,
}

impl ExitFault {
    pub fn format_warning(&self) -> String {
        format!("{}; {}", self.message, self.hint)
    }

    /// Returns `None` if the exit works in this IP family.
    pub fn detect(exit: &ResolvedExit) -> Option<Self> {
        let tenant = &exit.tenant;
        let family = IpFamily::from_ip(exit.address);
        let no_access = format!("tenant `{tenant}` has no outbound access over {family}");
        let (message, hint) = match (&exit.egress_path, exit.required_egress_link()) {
            (Err(reason), _) => {
                (format!("{no_access}: {reason}"), hint_for_unavailable_exit(exit, reason))
            }
            (_, Some(egress)) if !egress.has_carrier => (
                format!("{no_access}: `{}` has no carrier", egress.link),
                "check its cable, or start the program of its VPN".into(),
            ),
            (_, Some(egress)) if egress.lacks_gateway => (
                format!(
                    "the exit `{}` of tenant `{tenant}` has no gateway for {family}",
                    egress.link
                ),
                format!(
                    "add one: {}",
                    command!("ip route add default via GATEWAY dev", egress.link, "metric 9999")
                ),
            ),
            _ => return None,
        };
        Some(Self { message, hint })
    }
}

fn hint_for_unavailable_exit(exit: &ResolvedExit, reason: &ExitUnavailable) -> String {
    let tenant = &exit.tenant;
    let family = IpFamily::from_ip(exit.address);
    let set_exit_command = command!("netpipe tenant set", tenant, "--exit").to_string();

    match reason {
        ExitUnavailable::NoLink(_) => {
            format!("create the link, or choose another exit: {set_exit_command} EXIT")
        }
        ExitUnavailable::Down(name) => {
            format!("bring it up: {}", command!("ip link set", name, "up"))
        }
        ExitUnavailable::NoAddressOn(_) => format!("give it one if the tenant needs {family}"),
        // A single host refuses an exit with an address that it lacks.
        ExitUnavailable::AddressNotOnHost => format!(
            "choose another exit: {set_exit_command} ADDRESS; if other hosts use this one, add an \
             address of this host to it: {set_exit_command} {},ADDRESS",
            exit.exit
        ),
        ExitUnavailable::NoAddressOfFamily => format!(
            "add an address of this host to the exit: {set_exit_command} {},ADDRESS",
            exit.exit
        ),
    }
}

#[derive(Debug)]
pub struct ExitStatusReport {
    pub tenant: TenantName,
    /// A description of the source address and link, for each IP family in which the exit is
    /// available. An available exit may still have a fault.
    pub egress_paths: Vec<String>,
    pub faults: Vec<ExitFault>,
    /// The fault to report if the exit reaches none of the host's DNS servers. Only containers with
    /// their own DNS servers can then resolve external names.
    pub dns: Option<ExitFault>,
}

/// Reports on the exit of the tenant `only` or, if `only` is `None`, on the exits of all tenants
/// that need a router on this host.
pub fn diagnose_exits_on_this_host(
    ctx: &Context,
    only: Option<&TenantName>,
) -> Result<Vec<ExitStatusReport>> {
    let managed_networks = lookup::read_managed_networks(ctx)?;
    if managed_networks.exits.is_empty() {
        return Ok(Vec::new());
    }

    let (state, _) = exit::compare::read_host_routing_state(ctx, &managed_networks)?;
    let exits = managed_networks.resolve_exits(&state);

    let mut reports = Vec::new();
    for tenant in managed_networks.exits.keys() {
        let is_selected = match only {
            Some(selected) => selected == tenant,
            None => lookup::host_needs_router_for_networks(ctx, &managed_networks, tenant)?,
        };
        if !is_selected {
            continue;
        }

        let tenant_exits = Vec::from_iter(exits.iter().filter(|exit| exit.tenant == *tenant));
        reports.push(ExitStatusReport {
            tenant: tenant.clone(),
            egress_paths: tenant_exits.iter().copied().filter_map(describe_egress_path).collect(),
            faults: tenant_exits.iter().copied().filter_map(ExitFault::detect).collect(),
            dns: detect_unreachable_dns_servers(
                &state,
                &tenant_exits,
                &UpstreamDnsConfig::read_non_local_servers().servers,
            ),
        });
    }
    Ok(reports)
}

fn describe_egress_path(exit: &ResolvedExit) -> Option<String> {
    let source = exit.egress_path.as_ref().ok()?.source;
    let link_suffix = exit.required_egress_link().map(|egress| format!(" by `{}`", egress.link));
    Some(format!("as {}{}", source, link_suffix.unwrap_or_default()))
}

/// Returns false if `exit` cannot carry packets to `server`.
fn may_egress_path_reach_server(
    state: &HostRoutingState,
    exit: &ResolvedExit,
    server: &SocketAddr,
) -> bool {
    if exit.egress_path.is_err() || exit.address.is_ipv6() != server.is_ipv6() {
        return false;
    }
    // If the exit only sets the source address, the packets follow the host's own routes.
    let Some(egress) = exit.required_egress_link() else {
        return true;
    };

    // A server in a directly connected subnet is only reachable through that subnet's link.
    let is_direct_route = |route: &&Route| {
        !route.is_default() && route.gateway.is_none() && route.destination.contains(server.ip())
    };
    let direct_routes: Vec<_> = state.routes.iter().filter(is_direct_route).collect();
    let is_exit_link = |link| egress.routes.iter().any(|route| route.link == link);
    direct_routes.is_empty() || direct_routes.iter().any(|route| is_exit_link(route.link))
}

/// Returns a fault if the exit reaches none of the host's DNS `servers`, for example because each
/// is in the subnet of another link. Returns `None` if the exit is not available in any IP family.
fn detect_unreachable_dns_servers(
    state: &HostRoutingState,
    exits: &[&ResolvedExit],
    servers: &[SocketAddr],
) -> Option<ExitFault> {
    let tenant = &exits.iter().find(|exit| exit.egress_path.is_ok())?.tenant;
    let is_reachable =
        |server| exits.iter().any(|exit| may_egress_path_reach_server(state, exit, server));
    if servers.iter().any(is_reachable) {
        return None;
    }

    let reason = match servers {
        [] => "the host's only DNS server is on the host itself".into(),
        _ => format!(
            "its exit does not lead to the host's DNS server {}",
            join_with_commas(servers.iter().map(SocketAddr::ip))
        ),
    };
    Some(ExitFault {
        message: format!("tenant `{tenant}` may be unable to resolve external DNS names: {reason}"),
        hint: "give its containers a server that the exit reaches: docker run --dns ADDRESS".into(),
    })
}
