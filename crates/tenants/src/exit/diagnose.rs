//! Explains why a tenant's exit does not work on this host. No repair can change these things.

use std::net::SocketAddr;

use super::desired::{ExitUnavailable, HostRoutingState, ResolvedExit};
use crate::{exit, lookup};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::dns::upstream::UpstreamDnsConfig;
use netpipe_spec::{TenantName, escape_and_truncate, join_with_commas};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::route::Route;

#[derive(Debug)]
pub struct ExitFault {
    pub what: String,
    pub hint: String,
}

impl ExitFault {
    /// The text of a warning.
    pub fn format_warning(&self) -> String {
        format!("{}; {}", self.what, self.hint)
    }

    /// The fault of one family, if it has any.
    pub fn detect(outbound: &ResolvedExit) -> Option<Self> {
        let tenant = &outbound.tenant;
        let family = IpFamily::from_ip(outbound.address);
        let closed = format!("tenant `{tenant}` has no outbound access over {family}");
        let other = format!("netpipe tenant set {tenant} --exit");
        let (what, hint) = match (&outbound.way, outbound.required_egress_link()) {
            (Err(lack), _) => {
                let hint = match lack {
                    ExitUnavailable::NoLink(_) => {
                        format!("create the link, or choose another exit: {other} EXIT")
                    }
                    ExitUnavailable::Down(name) => {
                        format!("bring it up: ip link set {} up", escape_and_truncate(name))
                    }
                    ExitUnavailable::NoAddressOn(_) => {
                        format!("give it one if the tenant needs {family}")
                    }
                    ExitUnavailable::NotNamed | ExitUnavailable::NotHeld => {
                        format!(
                            "add an address of this host to the exit: {other} {},ADDRESS",
                            outbound.exit
                        )
                    }
                };
                (format!("{closed}: {lack}"), hint)
            }
            (_, Some(bound)) if !bound.has_carrier => (
                format!("{closed}: `{}` has no carrier", bound.link),
                "check its cable, or start the program of its VPN".into(),
            ),
            (_, Some(bound)) if bound.lacks_gateway => (
                format!(
                    "the exit `{}` of tenant `{tenant}` has no gateway for {family}",
                    bound.link
                ),
                format!(
                    "add one: ip route add default via GATEWAY dev {} metric 9999",
                    bound.link
                ),
            ),
            _ => return None,
        };
        Some(Self { what, hint })
    }
}

/// The state of a tenant's exit on this host.
#[derive(Debug)]
pub struct ExitStatusReport {
    pub tenant: TenantName,
    /// The families that work, in words.
    pub ways: Vec<String>,
    pub faults: Vec<ExitFault>,
    /// Set if only containers with their own DNS servers can resolve outside names.
    pub dns: Option<ExitFault>,
}

/// Reports on the exit of one tenant, or on those of all tenants that need a router on this host.
pub fn diagnose_exits_on_this_host(
    ctx: &Context,
    only: Option<&TenantName>,
) -> Result<Vec<ExitStatusReport>> {
    let served = lookup::read_managed_networks(ctx)?;
    if served.exits.is_empty() {
        return Ok(Vec::new());
    }
    let (state, _) = exit::compare::read_host_routing_state(ctx, &served)?;
    let all = served.resolve_exits(&state);
    let mut reports = Vec::new();
    for tenant in served.exits.keys() {
        if !only.map_or_else(
            || lookup::host_needs_router_for_networks(ctx, &served, tenant),
            |it| Ok(it == tenant),
        )? {
            continue;
        }
        let own = Vec::from_iter(all.iter().filter(|it| it.tenant == *tenant));
        let described = |it: &&ResolvedExit| {
            let by = it
                .required_egress_link()
                .map(|bound| format!(" by `{}`", bound.link));
            Some(format!(
                "as {}{}",
                it.way.as_ref().ok()?.source,
                by.unwrap_or_default()
            ))
        };
        reports.push(ExitStatusReport {
            tenant: tenant.clone(),
            ways: own.iter().filter_map(described).collect(),
            faults: own.iter().copied().filter_map(ExitFault::detect).collect(),
            dns: detect_unreachable_dns_servers(
                &state,
                &own,
                &UpstreamDnsConfig::read_non_local_servers().servers,
            ),
        });
    }
    Ok(reports)
}

/// Detects that each of the host's DNS `servers` is in a subnet of another link than the exit.
fn detect_unreachable_dns_servers(
    state: &HostRoutingState,
    own: &[&ResolvedExit],
    servers: &[SocketAddr],
) -> Option<ExitFault> {
    let tenant = &own.iter().find(|it| it.way.is_ok())?.tenant;
    let may_reach = |server: &SocketAddr, outbound: &ResolvedExit| {
        let leads_there = |it: &Route| {
            !it.is_default() && it.gateway.is_none() && it.destination.contains(server.ip())
        };
        let is_near = state.routes.iter().any(leads_there);
        outbound.way.is_ok()
            && outbound.address.is_ipv6() == server.is_ipv6()
            && outbound.required_egress_link().is_none_or(|bound| {
                let is_by_exit = |it: &&Route| bound.routes.iter().any(|own| own.link == it.link);
                !is_near || state.routes.iter().filter(is_by_exit).any(leads_there)
            })
    };
    if servers
        .iter()
        .any(|server| own.iter().any(|it| may_reach(server, it)))
    {
        return None;
    }
    let why = match servers {
        [] => "the host's only DNS server is on the host itself".into(),
        _ => format!(
            "its exit does not lead to the host's DNS server {}",
            join_with_commas(servers.iter().map(SocketAddr::ip))
        ),
    };
    Some(ExitFault {
        what: format!("tenant `{tenant}` may be unable to resolve external DNS names: {why}"),
        hint: "give its containers a server that the exit reaches: docker run --dns ADDRESS".into(),
    })
}
