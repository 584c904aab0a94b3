//! Resolves a name as the source's DNS would, to every address that a client may get.

use std::net::{IpAddr, ToSocketAddrs as _};

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::isolation::attachment_has_address;
use super::{Blockage, access_lists, dns_client};
use netpipe_base::{Error, Result};
use netpipe_dns::{NameRecord, NameTablesByTenant};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::{Target, escape_and_truncate, join_with_commas};

/// An address of a name, with the attachment that has it.
pub(super) type AddressWithAttachment = (IpAddr, AttachmentRecord);

/// The answers of the source's tenants, from all hosts.
pub(super) fn resolve_in_tenants_of_source(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<AddressWithAttachment>> {
    let found = find_tenant_dns_entries(topology, name, from)?;
    match_dns_records_to_attachments(topology, found.iter().collect(), from)
}

/// The addresses of those answers, which may also be a service's.
pub(super) fn resolve_tenant_addresses(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<IpAddr>> {
    let found = find_tenant_dns_entries(topology, name, from)?;
    Ok(filter_by_source_family(
        found.iter().map(|one| one.address).collect(),
        from,
    ))
}

fn find_tenant_dns_entries(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<NameRecord>> {
    let own = topology
        .attachments_of(from)
        .filter(|own| own.tenant.is_some());
    let own: Vec<_> = own.collect();
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let all = NameTablesByTenant::read(topology.ctx)?;
    let mut found = Vec::new();
    for record in own {
        let near = record
            .static_and_leased_addresses()
            .first()
            .map(|it| it.ip().into());
        let names = all.names_for_tenant(record.tenant.as_ref());
        let more = names.and_then(|names| names.find(name, near));
        found.extend(more.into_iter().flatten().cloned());
    }
    Ok(found)
}

/// The answers among the networks without a tenant.
pub(super) fn resolve_in_tenantless_networks(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<AddressWithAttachment>> {
    let all = NameTablesByTenant::read(topology.ctx)?;
    let mut own = topology
        .attachments_of(from)
        .filter(|own| own.tenant.is_none());
    let near = own.find_map(|own| own.static_and_leased_addresses().first().copied());
    let found = all
        .names_for_tenant(None)
        .and_then(|names| names.find(name, near));
    match_dns_records_to_attachments(topology, found.unwrap_or_default(), from)
}

fn match_dns_records_to_attachments(
    topology: &HostTopology<'_>,
    mut found: Vec<&NameRecord>,
    from: &TraceEndpointNetns,
) -> Result<Vec<AddressWithAttachment>> {
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let addresses = filter_by_source_family(found.iter().map(|one| one.address).collect(), from);
    found.retain(|one| addresses.contains(&one.address));
    found.sort_by_key(|one| (one.address, &one.tenant, &one.host));
    found.dedup_by_key(|one| (one.address, one.tenant.clone(), one.host.clone()));
    let records = topology
        .ctx
        .registry()?
        .read_all_hosts_records()?
        .attachments
        .records;
    let ends = records
        .into_iter()
        .flat_map(|it| [it.peer_view(), Some(it)]);
    let ends: Vec<_> = ends.flatten().collect();
    let answer = |one: &NameRecord| {
        let is_its = |it: &&AttachmentRecord| {
            it.owner.host == one.host
                && it.tenant == one.tenant
                && attachment_has_address(it, one.address)
        };
        Some((one.address, ends.iter().find(is_its)?.clone()))
    };
    Ok(found.into_iter().filter_map(answer).collect())
}

/// The addresses of a name with a dot: from the agent if the source's list `out` has the name, or else from the host's
/// resolver.
pub(super) fn resolve_external_name(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Vec<IpAddr> {
    let listed = access_lists::resolve_listed_name_via_tenant_dns(topology, name, from);
    if !listed.is_empty() {
        return filter_by_source_family(listed, from);
    }
    let found = name.contains('.').then(|| (name, 0).to_socket_addrs());
    let found = found.and_then(std::io::Result::ok).into_iter().flatten();
    filter_by_source_family(found.map(|one| one.ip()).collect(), from)
}

/// The reason why the source's own lookup of a name fails, although the records or this host have addresses for it.
pub(super) fn check_source_can_resolve(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<Blockage>> {
    let (Target::Container(name), Some(conf)) = (
        target,
        dns_client::read_container_etc_file(from, "resolv.conf"),
    ) else {
        return Ok(None);
    };
    let mut expected = resolve_tenant_addresses(topology, name, from)?;
    let servers = dns_client::first_three_resolv_conf_servers(&conf);
    if expected.is_empty() && conf.listed.is_some() {
        expected.extend(
            resolve_in_tenantless_networks(topology, name, from)?
                .into_iter()
                .map(|(ip, _)| ip),
        );
    }
    let is_wrong =
        |all: &[IpAddr]| !expected.is_empty() && !all.iter().any(|ip| expected.contains(ip));
    let stop = |why: String, hint: String| {
        let stop = Blockage::new(
            &from.name,
            format!("it cannot resolve `{}`: {why}", escape_and_truncate(name)),
            hint,
        );
        stop.with_proof("packets to the address itself pass")
    };
    let hosts = dns_client::read_container_etc_file(from, "hosts").map(|it| it.engines);
    let fixed = dns_client::find_in_hosts_file(&hosts.unwrap_or_default(), name);
    if !fixed.is_empty() {
        let why = format!(
            "its /etc/hosts has the address {}",
            join_with_commas(&fixed)
        );
        let hint = "remove the name from its `extra_hosts` or `--add-host`";
        return Ok(is_wrong(&fixed).then(|| stop(why, hint.into())));
    }
    let is_outside = || {
        name.contains('.')
            && !name.contains('@')
            && topology.ctx.resolve_target(target, None).is_err()
            && resolve_in_tenantless_networks(topology, name, from).is_ok_and(|it| it.is_empty())
    };
    if servers.is_empty() || expected.is_empty() && !is_outside() {
        return Ok(None);
    }
    let name = name.as_str();
    let asked = join_with_commas(&servers);
    let mut found = dns_client::resolve_name_in_source_netns(from, &servers, name);
    for domain in netpipe_exec::dns::resolv_conf::parse_search_domains(&conf.engines) {
        if found.as_ref().is_some_and(Vec::is_empty) {
            found = dns_client::resolve_name_in_source_netns(
                from,
                &servers,
                &format!("{name}.{domain}"),
            );
        }
    }
    let why = match found {
        None => format!("its DNS server {asked} fails, or does not answer"),
        Some(all) if all.is_empty() => {
            format!("its DNS server {asked} has no address for that name")
        }
        Some(all) if is_wrong(&all) => {
            format!(
                "its DNS server {asked} answers with {}",
                join_with_commas(&all)
            )
        }
        Some(_) => return Ok(None),
    };
    let hint = match netpipe_context::agent::running_pid(&topology.ctx.state_dir) {
        None => {
            "start the agent, which starts the DNS server: systemctl start netpipe-agent".into()
        }
        Some(_) => format!(
            "see the firewall rules and /etc/resolv.conf in {}, this host's /etc/resolv.conf, and `netpipe status`",
            from.name
        ),
    };
    Ok(Some(stop(why, hint)))
}

/// The addresses of the families that the source has. If there is none, one other shows why the trace fails.
fn filter_by_source_family(mut all: Vec<IpAddr>, from: &TraceEndpointNetns) -> Vec<IpAddr> {
    all.sort_unstable();
    all.dedup();
    let first = all.first().copied();
    all.retain(|ip| {
        from.global_addresses()
            .any(|own| own.ip.is_ipv4() == ip.is_ipv4())
    });
    all.extend(first.filter(|_| all.is_empty()));
    all
}

/// Explains a name by a stopped container in one of the source's tenants. Docker's containers have no attachment
/// while they are stopped, but the notes of their addresses name them.
pub(super) fn stopped_container_error(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Option<Error> {
    let registry = topology.ctx.registry().ok()?;
    let asked = target.to_string();
    let tenants = topology
        .attachments_of(from)
        .filter_map(|it| it.tenant.as_ref());
    let of_tenants = tenants.flat_map(|tenant| topology.served.networks_of_tenant(tenant));
    let own = topology
        .attachments_of(from)
        .filter_map(|it| it.network.as_ref());
    let mut networks = own.chain(of_tenants.map(|network| &network.name));
    networks.find_map(|network| {
        let bare = asked.strip_suffix(&format!(".{network}")).unwrap_or(&asked);
        let taken = registry.used_addresses(Some(network)).ok()?;
        taken.iter().find_map(|(_, _, held)| {
            let ReservationNote::Docker(host, holder) =
                ReservationNote::from(held.note.as_deref()?)
            else {
                return None;
            };
            (!holder.uses && container_has_name_or_service(&holder.name, bare)).then(|| {
                let name = escape_and_truncate(&holder.name);
                let host = escape_and_truncate(host);
                Error::not_found(format!("container `{name}` is stopped, on host `{host}`"))
                    .with_hint(format!("start it on {host}: docker start {name}"))
            })
        })
    })
}

/// Whether a container has this name, or is called `PROJECT-NAME-NUMBER` as those of a Compose service are.
fn container_has_name_or_service(container: &str, name: &str) -> bool {
    let numbered = container.rsplit_once('-');
    let numbered = numbered.filter(|(_, number)| number.parse::<u32>().is_ok());
    let project = numbered.and_then(|(start, _)| start.strip_suffix(name));
    container.eq_ignore_ascii_case(name) || project.is_some_and(|it| it.ends_with('-'))
}

#[cfg(test)]
mod tests {
    use super::container_has_name_or_service;

    #[test]
    fn a_stopped_container_is_known_by_its_name_or_its_service() {
        for container in ["db", "DB", "shop-db-1", "my-shop-db-12"] {
            assert!(
                container_has_name_or_service(container, "db"),
                "{container}"
            );
        }
        for container in ["", "db-1", "shop-mariadb-1", "shop-db-old", "shop-db"] {
            assert!(
                !container_has_name_or_service(container, "db"),
                "{container}"
            );
        }
    }
}
