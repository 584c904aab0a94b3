//! Explains why a tenant's exit does not work on this host. No repair can change these things.

use std::net::SocketAddr;

use super::wanted::{HostState, Lack, Outbound};
use crate::{exit, lookup};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::dns::upstream::Upstream;
use netpipe_spec::{TenantName, listed, shown};
use netpipe_sys::firewall::Family;
use netpipe_sys::route::Route;

#[derive(Debug)]
pub struct Fault {
    pub what: String,
    pub hint: String,
}

impl Fault {
    /// The text of a warning.
    pub fn line(&self) -> String {
        format!("{}; {}", self.what, self.hint)
    }

    /// The fault of one family, if it has any.
    pub fn of(outbound: &Outbound) -> Option<Self> {
        let (tenant, family) = (&outbound.tenant, Family::of(outbound.address));
        let closed = format!("tenant `{tenant}` has no outbound access over {family}");
        let other = format!("netpipe tenant set {tenant} --exit");
        let (what, hint) = match (&outbound.way, outbound.bound()) {
            (Err(lack), _) => {
                let hint = match lack {
                    Lack::NoLink(_) => {
                        format!("create the link, or choose another exit: {other} EXIT")
                    }
                    Lack::Down(name) => format!("bring it up: ip link set {} up", shown(name)),
                    Lack::NoAddressOn(_) => format!("give it one if the tenant needs {family}"),
                    Lack::NotNamed | Lack::NotHeld => {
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
pub struct Report {
    pub tenant: TenantName,
    /// The families that work, in words.
    pub ways: Vec<String>,
    pub faults: Vec<Fault>,
    /// Set if only containers with their own DNS servers can resolve outside names.
    pub dns: Option<Fault>,
}

/// Reports on the exit of one tenant, or on those of all tenants that need a router on this host.
pub fn reports(ctx: &Context, only: Option<&TenantName>) -> Result<Vec<Report>> {
    let served = lookup::networks(ctx)?;
    if served.exits.is_empty() {
        return Ok(Vec::new());
    }
    let (state, _) = exit::compare::read(ctx, &served)?;
    let (all, mut reports) = (served.outbound(&state), Vec::new());
    for tenant in served.exits.keys() {
        if !only.map_or_else(
            || lookup::is_needed(ctx, &served, tenant),
            |it| Ok(it == tenant),
        )? {
            continue;
        }
        let own = Vec::from_iter(all.iter().filter(|it| it.tenant == *tenant));
        let described = |it: &&Outbound| {
            let by = it.bound().map(|bound| format!(" by `{}`", bound.link));
            Some(format!(
                "as {}{}",
                it.way.as_ref().ok()?.source,
                by.unwrap_or_default()
            ))
        };
        reports.push(Report {
            tenant: tenant.clone(),
            ways: own.iter().filter_map(described).collect(),
            faults: own.iter().copied().filter_map(Fault::of).collect(),
            dns: dns_fault(&state, &own, &Upstream::beyond_host().servers),
        });
    }
    Ok(reports)
}

/// Detects that each of the host's DNS `servers` is in a subnet of another link than the exit.
fn dns_fault(state: &HostState, own: &[&Outbound], servers: &[SocketAddr]) -> Option<Fault> {
    let tenant = &own.iter().find(|it| it.way.is_ok())?.tenant;
    let may_reach = |server: &SocketAddr, outbound: &Outbound| {
        let leads_there = |it: &Route| {
            !it.is_default() && it.gateway.is_none() && it.destination.contains(server.ip())
        };
        let is_near = state.routes.iter().any(leads_there);
        outbound.way.is_ok()
            && outbound.address.is_ipv6() == server.is_ipv6()
            && outbound.bound().is_none_or(|bound| {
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
            listed(servers.iter().map(SocketAddr::ip))
        ),
    };
    Some(Fault {
        what: format!("tenant `{tenant}` may be unable to resolve external DNS names: {why}"),
        hint: "give its containers a server that the exit reaches: docker run --dns ADDRESS".into(),
    })
}
