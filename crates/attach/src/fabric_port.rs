//! Admits the ports that every host opens, and keeps the ports of single hosts away from them. The attachments of
//! this host are the concern of `publish`.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::dns::port;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{Claims, ServiceId};
use netpipe_spec::{Protocol, Publish};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{Part, Scope, converge, lookup, mesh};

/// Whether two attachments may both have a port of the host: they are backends of one service, and publish it alike.
pub fn may_share(
    one: &Publish,
    service: Option<&ServiceId>,
    other: &Publish,
    its_service: Option<&ServiceId>,
) -> bool {
    service.is_some()
        && service == its_service
        && (one.address, one.fabric) == (other.address, other.fabric)
}

/// Refuses a port on every host without a service.
pub fn check(ports: &[Publish], service: Option<&ServiceId>) -> Result<()> {
    match (ports.iter().find(|one| one.fabric), service) {
        (Some(port), None) => Err(Error::usage(format!(
            "port {port} cannot be published: a port on every host needs a service"
        ))
        .hint("specify one with --service or the label netpipe.service, or leave `fabric:` out")),
        (_, Some(service)) => port_claims::check_count(&Claims::of_ports(service, ports)),
        (None, None) => Ok(()),
    }
}

/// Refuses ports that clash with those of other hosts, or that netpipe uses itself. Returns those that are not open
/// for the service yet. Other hosts' attachments are read only for a new port on every host, or after a clash.
pub fn refuse_elsewhere(
    ctx: &Context,
    ports: &[Publish],
    service: Option<&ServiceId>,
) -> Result<Vec<Publish>> {
    if ports.is_empty() {
        return Ok(Vec::new());
    }
    let claims = port_claims::read(ctx)?;
    let lacking = |ports: &[Publish]| {
        let wanted = service.map(|service| Claims::of_ports(service, ports));
        wanted.unwrap_or_default().without(&claims)
    };
    let mut new = ports.to_vec();
    new.retain(|one| !one.fabric || !lacking(&[*one]).is_empty());
    refuse_own(ctx, &new)?;
    let doubtful = Vec::from_iter(new.iter().filter(|one| one.fabric || claims.meets(one)));
    let Some(first) = doubtful.first().filter(|_| ctx.overlay().is_some()) else {
        return Ok(new);
    };
    if let Some(outage) = ctx.records.outage() {
        return Err(outage.while_doing(&format!("cannot publish port {first}")));
    }
    let all = ctx.registry()?.published_anywhere()?.records;
    for record in all.iter().filter(|record| record.owner.host != ctx.host) {
        let its = record.sharer();
        for (one, other) in record.publish.iter().flat_map(|other| {
            let each = doubtful.iter();
            each.map(move |one| (*one, other))
        }) {
            let matters =
                (one.fabric || other.fabric) && !may_share(one, service, other, its.as_ref());
            if let Some(port) = one.clash(other).filter(|_| matters) {
                return Err(port_claims::taken(one.protocol, port, record));
            }
        }
    }
    let mut all = lacking(&new);
    all.fill(claims);
    port_claims::check_count(&all)?;
    Ok(new)
}

/// Refuses netpipe's own ports for every host. Only some hosts have sockets at them, and that changes.
fn refuse_own(ctx: &Context, ports: &[Publish]) -> Result<()> {
    if !ports.iter().any(|one| one.fabric) {
        return Ok(());
    }
    let dns = |protocol| (protocol, port::OWN, "netpipe's DNS server");
    let mut own = Vec::from(Protocol::ALL.map(dns));
    if let Some(membership) = &ctx.membership {
        let fabric = &membership.fabric;
        own.push((Protocol::Tcp, fabric.control_port, "the fabric's managers"));
        if membership.etcd.is_none() {
            let store = [fabric.client_port(), fabric.peer_port()];
            own.extend(store.map(|port| (Protocol::Tcp, port, "the fabric's store")));
        }
        let hosts = mesh::hosts(ctx)?.0.into_values();
        let tunnels = hosts.filter_map(|(_, vtep)| vtep.port).chain(fabric.port);
        own.extend(tunnels.map(|port| (Protocol::Udp, port, "the fabric's tunnels")));
    }
    for (protocol, port, holder) in own {
        let has_it = |one: &Publish| {
            one.fabric && one.protocol == protocol && one.host_ports().contains(&port)
        };
        if ports.iter().any(has_it) {
            let why = format!("port {port}/{protocol} is taken by {holder}");
            return Err(Error::conflict(why).hint("publish another port"));
        }
    }
    Ok(())
}

/// Has the record of the ports follow an attachment that was changed in place. The caller converges it afterwards.
pub(super) fn follow(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let [had, has] = [before, after].map(|record| Claims::of_backends([record]));
    if had == has {
        return Ok(());
    }
    port_claims::claim(ctx, after)?;
    if had.without(&has).is_empty() {
        return Ok(());
    }
    release(ctx)
}

/// Takes back the claims of attachments that have failed. The caller converges them afterwards.
pub(super) fn take_back(ctx: &Context, records: &[&AttachmentRecord]) -> Result<()> {
    if !records.iter().any(|record| record.has_fabric_ports()) {
        return Ok(());
    }
    release(ctx).and_then(|()| port_claims::claim_again(ctx))
}

fn release(ctx: &Context) -> Result<()> {
    if !port_claims::prune(ctx)?.is_empty() {
        converge(ctx, Scope::Services)?;
    }
    Ok(())
}

/// Removes the ports that no backend has any more, closes them on this host, and returns them. The caller holds no
/// lock of a link.
pub fn remove_unused(ctx: &Context) -> Result<Claims> {
    let unused = port_claims::prune(ctx)?;
    if !unused.is_empty() {
        converge_tenants(ctx, &unused)?;
    }
    Ok(unused)
}

/// Claims the ports of local backends that the store has lost.
pub fn give_back(ctx: &Context) -> Result<()> {
    let lost = Claims::of_backends(&port_claims::unclaimed(ctx)?);
    let claimed = port_claims::claim_again(ctx);
    converge_tenants(ctx, &lost).and(claimed)
}

fn converge_tenants(ctx: &Context, changed: &Claims) -> Result<()> {
    let mut routers = lookup::routers(ctx)?;
    routers.retain(|tenant| changed.has_tenant(tenant));
    for part in routers.into_iter().map(Part::Router).chain([Part::Nat]) {
        converge(ctx, Scope::Part(&part))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Publish, ServiceId, may_share};

    #[test]
    fn only_backends_of_one_service_share_a_port_that_they_publish_alike() {
        let side = |text: &str| -> (Publish, Option<ServiceId>) {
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
            let (left, right) = (side(one), side(other));
            let found = may_share(&left.0, left.1.as_ref(), &right.0, right.1.as_ref());
            assert_eq!(found, shares, "{one} and {other}");
        }
    }
}
