//! Admits the ports that every host opens, and keeps the ports of single hosts away from them. The attachments of
//! this host are the concern of `publish`.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::dns::port_redirect;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{FabricPortClaims, ServiceId};
use netpipe_spec::{PortMapping, PortProtocol};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, converge, lookup, mesh};

/// Whether two attachments may both have a port of the host: they are backends of one service, and publish it alike.
pub fn may_share_host_port(
    one: &PortMapping,
    service: Option<&ServiceId>,
    other: &PortMapping,
    its_service: Option<&ServiceId>,
) -> bool {
    service.is_some()
        && service == its_service
        && (one.address, one.fabric) == (other.address, other.fabric)
}

/// Refuses a port on every host without a service.
pub fn validate_fabric_ports(ports: &[PortMapping], service: Option<&ServiceId>) -> Result<()> {
    match (ports.iter().find(|one| one.fabric), service) {
        (Some(port), None) => Err(Error::usage(format!(
            "port {port} cannot be published: a port on every host needs a service"
        ))
        .with_hint(
            "specify one with --service or the label netpipe.service, or leave `fabric:` out",
        )),
        (_, Some(service)) => port_claims::check_fabric_port_limit(
            &FabricPortClaims::from_published_ports(service, ports),
        ),
        (None, None) => Ok(()),
    }
}

/// Refuses ports that clash with those of other hosts, or that netpipe uses itself. Returns those that are not open
/// for the service yet. Other hosts' attachments are read only for a new port on every host, or after a clash.
pub fn check_ports_against_other_hosts(
    ctx: &Context,
    ports: &[PortMapping],
    service: Option<&ServiceId>,
) -> Result<Vec<PortMapping>> {
    if ports.is_empty() {
        return Ok(Vec::new());
    }
    let claims = port_claims::read_fabric_port_claims(ctx)?;
    let lacking = |ports: &[PortMapping]| {
        let wanted = service.map(|service| FabricPortClaims::from_published_ports(service, ports));
        wanted.unwrap_or_default().difference(&claims)
    };
    let mut new = ports.to_vec();
    new.retain(|one| !one.fabric || !lacking(&[*one]).is_empty());
    reject_ports_used_by_netpipe(ctx, &new)?;
    let doubtful = Vec::from_iter(new.iter().filter(|one| one.fabric || claims.overlaps(one)));
    let Some(first) = doubtful.first().filter(|_| ctx.fabric_overlay().is_some()) else {
        return Ok(new);
    };
    if let Some(outage) = ctx.records.outage_error() {
        return Err(outage.with_prefix(&format!("cannot publish port {first}")));
    }
    let all = ctx.registry()?.port_publishers_on_all_hosts()?.records;
    for record in all.iter().filter(|record| record.owner.host != ctx.host) {
        let its = record.published_ports_service_id();
        for (one, other) in record.publish.iter().flat_map(|other| {
            let each = doubtful.iter();
            each.map(move |one| (*one, other))
        }) {
            let matters = (one.fabric || other.fabric)
                && !may_share_host_port(one, service, other, its.as_ref());
            if let Some(port) = one.conflicting_host_port(other).filter(|_| matters) {
                return Err(port_claims::published_port_taken_error(
                    one.protocol,
                    port,
                    record,
                ));
            }
        }
    }
    let mut all = lacking(&new);
    all.add_unclaimed(claims);
    port_claims::check_fabric_port_limit(&all)?;
    Ok(new)
}

/// Refuses netpipe's own ports for every host. Only some hosts have sockets at them, and that changes.
fn reject_ports_used_by_netpipe(ctx: &Context, ports: &[PortMapping]) -> Result<()> {
    if !ports.iter().any(|one| one.fabric) {
        return Ok(());
    }
    let dns = |protocol| {
        (
            protocol,
            port_redirect::NETPIPE_DNS_PORT,
            "netpipe's DNS server",
        )
    };
    let mut own = Vec::from(PortProtocol::ALL.map(dns));
    if let Some(membership) = &ctx.membership {
        let fabric = &membership.fabric;
        own.push((
            PortProtocol::Tcp,
            fabric.control_port,
            "the fabric's managers",
        ));
        if membership.etcd.is_none() {
            let store = [fabric.client_port(), fabric.peer_port()];
            own.extend(store.map(|port| (PortProtocol::Tcp, port, "the fabric's store")));
        }
        let hosts = mesh::read_fabric_hosts(ctx)?.0.into_values();
        let tunnels = hosts.filter_map(|(_, vtep)| vtep.port).chain(fabric.port);
        own.extend(tunnels.map(|port| (PortProtocol::Udp, port, "the fabric's tunnels")));
    }
    for (protocol, port, holder) in own {
        let has_it = |one: &PortMapping| {
            one.fabric && one.protocol == protocol && one.host_ports().contains(&port)
        };
        if ports.iter().any(has_it) {
            let why = format!("port {port}/{protocol} is taken by {holder}");
            return Err(Error::conflict(why).with_hint("publish another port"));
        }
    }
    Ok(())
}

/// Has the record of the ports follow an attachment that was changed in place. The caller converges it afterwards.
pub(super) fn update_port_claims(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let [had, has] = [before, after].map(|record| FabricPortClaims::from_backends([record]));
    if had == has {
        return Ok(());
    }
    port_claims::claim_fabric_ports(ctx, after)?;
    if had.difference(&has).is_empty() {
        return Ok(());
    }
    release_unused_port_claims(ctx)
}

/// Takes back the claims of attachments that have failed. The caller converges them afterwards.
pub(super) fn roll_back_port_claims(ctx: &Context, records: &[&AttachmentRecord]) -> Result<()> {
    if !records.iter().any(|record| record.has_fabric_ports()) {
        return Ok(());
    }
    release_unused_port_claims(ctx).and_then(|()| port_claims::restore_missing_claims(ctx))
}

fn release_unused_port_claims(ctx: &Context) -> Result<()> {
    if !port_claims::delete_unused_claims(ctx)?.is_empty() {
        converge(ctx, ConvergeScope::Services)?;
    }
    Ok(())
}

/// Removes the ports that no backend has any more, closes them on this host, and returns them. The caller holds no
/// lock of a link.
pub fn release_and_close_unused_ports(ctx: &Context) -> Result<FabricPortClaims> {
    let unused = port_claims::delete_unused_claims(ctx)?;
    if !unused.is_empty() {
        converge_affected_tenants(ctx, &unused)?;
    }
    Ok(unused)
}

/// Claims the ports of local backends that the store has lost.
pub fn restore_lost_port_claims(ctx: &Context) -> Result<()> {
    let lost = FabricPortClaims::from_backends(&port_claims::find_backends_missing_claims(ctx)?);
    let claimed = port_claims::restore_missing_claims(ctx);
    converge_affected_tenants(ctx, &lost).and(claimed)
}

fn converge_affected_tenants(ctx: &Context, changed: &FabricPortClaims) -> Result<()> {
    let mut routers = lookup::list_tenants_with_router(ctx)?;
    routers.retain(|tenant| changed.has_tenant(tenant));
    for part in routers
        .into_iter()
        .map(ConvergeComponentId::Router)
        .chain([ConvergeComponentId::Nat])
    {
        converge(ctx, ConvergeScope::Part(&part))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{PortMapping, ServiceId, may_share_host_port};

    #[test]
    fn only_backends_of_one_service_share_a_port_that_they_publish_alike() {
        let side = |text: &str| -> (PortMapping, Option<ServiceId>) {
            let (port, service) = text.split_once(' ').unwrap();
            let service = service.split_once('/');
            let parse =
                |(tenant, name): (&str, &str)| (tenant.parse().unwrap(), name.parse().unwrap());
            (port.parse().unwrap(), service.map(parse))
        };
        for (one, other, shares) in [
            ("80:80 a/api", "80:81 a/api", true),
            ("fabric:80:80 a/api", "fabric:80:81 a/api", true),
            ("fabric:80:80 a/api", "80:80 a/api", false),
            ("127.0.0.1:80:80 a/api", "80:80 a/api", false),
            ("80:80 a/api", "80:80 b/api", false),
            ("80:80 a/api", "80:80 a/web", false),
            ("80:80 -", "80:80 -", false),
        ] {
            let left = side(one);
            let right = side(other);
            let found = may_share_host_port(&left.0, left.1.as_ref(), &right.0, right.1.as_ref());
            assert_eq!(found, shares, "{one} and {other}");
        }
    }
}
