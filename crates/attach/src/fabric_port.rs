//! Makes sure that a port which is published on every host does not collide with anything on any of
//! them.
//!
//! A *fabric port*, such as `fabric:8080:80`, is open on all hosts and leads to a service. The
//! first backend writes a *claim* to the store, which is deleted when no backend uses it any more.
//! A fabric port conflicts with the same port on any other host, unless backends of one service
//! publish it in the same way, and with the ports on which netpipe itself listens. Conflicts among
//! this host's own attachments are checked in `publish`.

use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::dns::port_redirect;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::{FabricPortClaims, ServiceId};
use netpipe_spec::{PortIndex, PortMapping, PortProtocol};
use netpipe_tenants::mesh::port_claims;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, converge, lookup, mesh};

/// Returns whether two attachments may publish the same host port: both must be backends of one
/// service, and use the same host address and the same `fabric:` setting.
pub fn may_share_host_port(
    mapping: &PortMapping,
    service: Option<&ServiceId>,
    other: &PortMapping,
    other_service: Option<&ServiceId>,
) -> bool {
    service.is_some()
        && service == other_service
        && (mapping.address, mapping.fabric) == (other.address, other.fabric)
}

pub fn validate_fabric_ports(ports: &[PortMapping], service: Option<&ServiceId>) -> Result<()> {
    match (ports.iter().find(|mapping| mapping.fabric), service) {
        (Some(port), None) => Err(Error::usage(format!(
            "port {port} cannot be published: a port on every host needs a service"
        ))
        .with_hint("specify one with --service or the label netpipe.service, or omit `fabric:`")),
        (_, Some(service)) => port_claims::check_fabric_port_limit(
            &FabricPortClaims::from_published_ports(service, ports),
        ),
        (None, None) => Ok(()),
    }
}

/// Rejects ports that conflict with ports published on other hosts, and fabric ports that netpipe
/// itself uses.
///
/// Returns `ports` without the fabric ports that the store already reserves for the service. Reads
/// other hosts' attachments only for a new fabric port, or for a port that overlaps a reserved one.
pub fn check_ports_against_other_hosts(
    ctx: &Context,
    ports: &[PortMapping],
    service: Option<&ServiceId>,
) -> Result<Vec<PortMapping>> {
    if ports.is_empty() {
        return Ok(Vec::new());
    }

    let claims = port_claims::read_fabric_port_claims(ctx)?;
    let mut new_ports = ports.to_vec();
    // When a second backend of a service publishes the same fabric port, the service owns that port
    // already, and there is nothing new to check.
    new_ports.retain(|mapping| !is_fabric_port_already_claimed(mapping, service, &claims));

    reject_ports_used_by_netpipe(ctx, &new_ports)?;
    if ctx.local_fabric_overlay_config().is_some() {
        check_new_ports_in_fabric(ctx, &new_ports, service, claims)?;
    }
    Ok(new_ports)
}

fn is_fabric_port_already_claimed(
    mapping: &PortMapping,
    service: Option<&ServiceId>,
    claims: &FabricPortClaims,
) -> bool {
    mapping.fabric && list_missing_fabric_port_claims(&[*mapping], service, claims).is_empty()
}

fn list_missing_fabric_port_claims(
    ports: &[PortMapping],
    service: Option<&ServiceId>,
    claims: &FabricPortClaims,
) -> FabricPortClaims {
    let needed = match service {
        Some(service) => FabricPortClaims::from_published_ports(service, ports),
        None => FabricPortClaims::default(),
    };
    needed.difference(claims)
}

/// Compares the new ports with the other hosts' ports, which needs a reachable store, and checks the
/// limit on fabric ports. Does nothing if no port is a fabric port or overlaps a claim.
fn check_new_ports_in_fabric(
    ctx: &Context,
    new_ports: &[PortMapping],
    service: Option<&ServiceId>,
    claims: FabricPortClaims,
) -> Result<()> {
    // An ordinary port can clash with another host only through a fabric port, and `claims` lists
    // all of those.
    let possible_conflicts: Vec<_> =
        new_ports.iter().filter(|mapping| mapping.fabric || claims.overlaps(mapping)).collect();
    let Some(first_port) = possible_conflicts.first() else {
        return Ok(());
    };
    if let Some(outage) = ctx.records.outage_error() {
        return Err(outage.with_prefix(&format!("cannot publish port {first_port}")));
    }
    reject_ports_published_elsewhere(ctx, &possible_conflicts, service)?;

    // The limit applies to the stored claims together with those that are about to be added.
    let mut all_claims = list_missing_fabric_port_claims(new_ports, service, &claims);
    all_claims.merge_claims_for_unclaimed_ports(claims);
    port_claims::check_fabric_port_limit(&all_claims)
}

fn reject_ports_published_elsewhere(
    ctx: &Context,
    ports: &[&PortMapping],
    service: Option<&ServiceId>,
) -> Result<()> {
    let ports: PortIndex = ports.iter().copied().collect();
    for record in &ctx.registry()?.port_publishers_on_all_hosts()?.records {
        if record.owner.host != ctx.host {
            reject_ports_published_by(record, &ports, service)?;
        }
    }
    Ok(())
}

fn reject_ports_published_by(
    record: &AttachmentRecord,
    ports: &PortIndex,
    service: Option<&ServiceId>,
) -> Result<()> {
    let other_service = record.id_of_service_owning_published_ports();
    for other_mapping in &record.publish {
        let clash = ports.find_conflicts(*other_mapping).find(|conflict| {
            let mapping = &conflict.mapping;
            // Two ordinary ports on different hosts do not get in each other's way, even if their
            // numbers are the same.
            (mapping.fabric || other_mapping.fabric)
                && !may_share_host_port(mapping, service, other_mapping, other_service.as_ref())
        });
        if let Some(conflict) = clash {
            return Err(port_claims::published_port_taken_error(
                other_mapping.protocol,
                conflict.port,
                record,
            ));
        }
    }
    Ok(())
}

/// Rejects fabric ports that netpipe itself uses. Checking this host's sockets is not enough: only
/// some hosts listen on these ports, and which hosts do can change.
fn reject_ports_used_by_netpipe(ctx: &Context, ports: &[PortMapping]) -> Result<()> {
    if !ports.iter().any(|mapping| mapping.fabric) {
        return Ok(());
    }

    for NetpipePort { protocol, port, user } in list_ports_used_by_netpipe(ctx)? {
        let covers_port = |mapping: &PortMapping| {
            mapping.fabric && mapping.protocol == protocol && mapping.host_ports().contains(&port)
        };
        if ports.iter().any(covers_port) {
            let message = format!("port {port}/{protocol} is already in use by {user}");
            return Err(Error::conflict(message).with_hint("publish another port"));
        }
    }
    Ok(())
}

struct NetpipePort {
    protocol: PortProtocol,
    port: u16,
    /// The part of netpipe that uses the port, for an error message.
    user: &'static str,
}

fn list_ports_used_by_netpipe(ctx: &Context) -> Result<Vec<NetpipePort>> {
    let mut ports = Vec::new();
    let mut add = |protocol, port, user| {
        ports.push(NetpipePort { protocol, port, user });
    };
    for protocol in PortProtocol::ALL {
        add(protocol, port_redirect::NETPIPE_DNS_PORT, "netpipe's DNS server");
    }
    let Some(membership) = &ctx.membership else {
        return Ok(ports);
    };

    let fabric = &membership.fabric;
    add(PortProtocol::Tcp, fabric.control_port, "the fabric's managers");
    let uses_external_etcd = membership.etcd.is_some();
    if !uses_external_etcd {
        for port in [fabric.store_client_port(), fabric.store_raft_peer_port()] {
            add(PortProtocol::Tcp, port, "the fabric's store");
        }
    }

    // Each host may have a tunnel port of its own, besides the fabric's.
    let hosts = mesh::read_fabric_hosts(ctx)?.0;
    let host_tunnel_ports =
        hosts.into_values().filter_map(|(_, tunnel_endpoint)| tunnel_endpoint.port);
    for port in host_tunnel_ports.chain(fabric.port) {
        add(PortProtocol::Udp, port, "the fabric's tunnels");
    }
    Ok(ports)
}

/// Updates the fabric port claims in the store after an attachment was changed in place. The caller
/// must then call `converge` to update the host's rules.
pub(super) fn update_port_claims(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let [old_claims, new_claims] =
        [before, after].map(|record| FabricPortClaims::port_claims_of_backends([record]));
    if old_claims == new_claims {
        return Ok(());
    }

    port_claims::claim_fabric_ports(ctx, after)?;
    // The change has added fabric ports and dropped none, so no claim can have become unused.
    if old_claims.difference(&new_claims).is_empty() {
        return Ok(());
    }
    delete_unused_claims_and_converge_services(ctx)
}

/// Rolls back the fabric port claims of attachments that failed. The caller must then call
/// `converge` to update the host's rules.
pub(super) fn roll_back_port_claims(ctx: &Context, records: &[&AttachmentRecord]) -> Result<()> {
    if !records.iter().any(|record| record.has_fabric_ports()) {
        return Ok(());
    }
    delete_unused_claims_and_converge_services(ctx)?;
    // Reserve again any fabric port that a backend on this host uses but the store lacks.
    port_claims::restore_missing_claims(ctx)
}

fn delete_unused_claims_and_converge_services(ctx: &Context) -> Result<()> {
    if !port_claims::delete_unused_claims(ctx)?.is_empty() {
        converge(ctx, ConvergeScope::Services)?;
    }
    Ok(())
}

/// Deletes the fabric port claims that no backend uses any more, closes those ports on this host,
/// and returns the deleted claims. The caller must not hold a link lock.
pub fn release_and_close_unused_ports(ctx: &Context) -> Result<FabricPortClaims> {
    let unused = port_claims::delete_unused_claims(ctx)?;
    if !unused.is_empty() {
        converge_affected_tenants(ctx, &unused)?;
    }
    Ok(unused)
}

/// Restores the fabric port claims of local backends that are missing from the store.
pub fn restore_lost_port_claims(ctx: &Context) -> Result<()> {
    let missing =
        FabricPortClaims::port_claims_of_backends(&port_claims::find_backends_missing_claims(ctx)?);

    // Converge even if the restore fails. If both fail, the error from converging is returned.
    let restore_result = port_claims::restore_missing_claims(ctx);
    converge_affected_tenants(ctx, &missing)?;
    restore_result
}

fn converge_affected_tenants(ctx: &Context, changed: &FabricPortClaims) -> Result<()> {
    let mut affected_tenants = lookup::list_tenants_with_router(ctx)?;
    affected_tenants.retain(|tenant| changed.has_tenant(tenant));
    for component in affected_tenants
        .into_iter()
        .map(ConvergeComponentId::Router)
        .chain([ConvergeComponentId::Nat])
    {
        converge(ctx, ConvergeScope::Component(&component))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{PortMapping, ServiceId, may_share_host_port};

    #[test]
    fn only_backends_of_one_service_share_a_port_that_they_publish_alike() {
        // Each side is `PORTS TENANT/SERVICE`, or `PORTS -` without a service.
        let parse_side = |text: &str| -> (PortMapping, Option<ServiceId>) {
            let (port, service) = text.split_once(' ').unwrap();
            let service = service.split_once('/');
            let parse =
                |(tenant, name): (&str, &str)| (tenant.parse().unwrap(), name.parse().unwrap());
            (port.parse().unwrap(), service.map(parse))
        };

        for (left_text, right_text, expected) in [
            ("80:80 a/api", "80:81 a/api", true),
            ("fabric:80:80 a/api", "fabric:80:81 a/api", true),
            ("fabric:80:80 a/api", "80:80 a/api", false),
            ("127.0.0.1:80:80 a/api", "80:80 a/api", false),
            ("80:80 a/api", "80:80 b/api", false),
            ("80:80 a/api", "80:80 a/web", false),
            ("80:80 -", "80:80 -", false),
        ] {
            let (left_port, left_service) = parse_side(left_text);
            let (right_port, right_service) = parse_side(right_text);
            let may_share = may_share_host_port(
                &left_port,
                left_service.as_ref(),
                &right_port,
                right_service.as_ref(),
            );
            assert_eq!(may_share, expected, "{left_text} and {right_text}");
        }
    }
}
