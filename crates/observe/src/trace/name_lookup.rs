//! The name lookups of `netpipe trace`, which follow what the source container would see.
//!
//! A name is looked up twice: at the start in netpipe's own tables, to find every address that the
//! source may get, and at the end for real, with the container's `/etc/hosts` and DNS servers. A
//! `dns_record` is one name with one address, and a plain `record` is an attachment's.

use std::net::{IpAddr, ToSocketAddrs as _};

use super::endpoint::TraceEndpointNetns;
use super::host_topology::HostTopology;
use super::isolation::attachment_has_address;
use super::{Blockage, access_lists, dns_client};
use netpipe_base::{Error, Result, command};
use netpipe_dns::{NameRecord, NameTablesByTenant};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::reservation_note::ReservationNote;
use netpipe_spec::{Target, escape_and_truncate, join_with_commas};

/// An address that a name resolves to, with the attachment that has the address.
pub(super) type ResolvedAttachmentAddress = (IpAddr, AttachmentRecord);

/// Resolves a name in the source's tenants, across all hosts.
pub(super) fn resolve_in_tenants_of_source(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<ResolvedAttachmentAddress>> {
    let dns_records = find_tenant_dns_entries(topology, name, from)?;
    match_dns_records_to_attachments(topology, dns_records.iter().collect(), from)
}

/// Resolves a name in the source's tenants to addresses without their attachments. The result may
/// include the address of a service.
pub(super) fn resolve_tenant_addresses(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<IpAddr>> {
    let dns_records = find_tenant_dns_entries(topology, name, from)?;
    Ok(filter_by_source_family(
        dns_records.iter().map(|dns_record| dns_record.address).collect(),
        from,
    ))
}

fn find_tenant_dns_entries(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<NameRecord>> {
    let attachments: Vec<_> =
        topology.attachments_of(from).filter(|record| record.tenant.is_some()).collect();
    if attachments.is_empty() {
        return Ok(Vec::new());
    }

    let tables = NameTablesByTenant::read(topology.ctx)?;
    let mut dns_records = Vec::new();
    for record in attachments {
        // The tables take the asking container's address or subnet into account.
        let source_subnet =
            record.static_and_leased_addresses().first().map(|address| address.ip().into());
        let names = tables.names_for_tenant(record.tenant.as_ref());
        let matches = names.and_then(|names| names.find(name, source_subnet));
        dns_records.extend(matches.into_iter().flatten().cloned());
    }
    Ok(dns_records)
}

pub(super) fn resolve_in_tenantless_networks(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Result<Vec<ResolvedAttachmentAddress>> {
    let tables = NameTablesByTenant::read(topology.ctx)?;
    let source_subnet = topology
        .attachments_of(from)
        .filter(|record| record.tenant.is_none())
        .find_map(|record| record.static_and_leased_addresses().first().copied());
    let dns_records =
        tables.names_for_tenant(None).and_then(|names| names.find(name, source_subnet));
    match_dns_records_to_attachments(topology, dns_records.unwrap_or_default(), from)
}

/// Pairs each distinct DNS record that the source can use with the attachment that has its address.
/// Records without an attachment, such as a service's, are dropped.
fn match_dns_records_to_attachments(
    topology: &HostTopology<'_>,
    mut dns_records: Vec<&NameRecord>,
    from: &TraceEndpointNetns,
) -> Result<Vec<ResolvedAttachmentAddress>> {
    if dns_records.is_empty() {
        return Ok(Vec::new());
    }

    keep_distinct_records_of_source_family(&mut dns_records, from);
    let attachments = read_attachments_with_veth_peers(topology)?;

    let mut answers = Vec::new();
    for dns_record in dns_records {
        let owner = attachments.iter().find(|record| {
            record.owner.host == dns_record.host
                && record.tenant == dns_record.tenant
                && attachment_has_address(record, dns_record.address)
        });
        if let Some(owner) = owner {
            answers.push((dns_record.address, owner.clone()));
        }
    }
    Ok(answers)
}

fn keep_distinct_records_of_source_family(
    dns_records: &mut Vec<&NameRecord>,
    from: &TraceEndpointNetns,
) {
    let addresses = dns_records.iter().map(|dns_record| dns_record.address).collect();
    let addresses = filter_by_source_family(addresses, from);
    dns_records.retain(|dns_record| addresses.contains(&dns_record.address));

    let identity = |dns_record: &NameRecord| {
        (dns_record.address, dns_record.tenant.clone(), dns_record.host.clone())
    };
    dns_records.sort_by_key(|dns_record| identity(dns_record));
    dns_records.dedup_by_key(|dns_record| identity(dns_record));
}

/// Returns the attachments of all hosts, including the other ends of veth pairs, which have no record
/// of their own.
fn read_attachments_with_veth_peers(topology: &HostTopology<'_>) -> Result<Vec<AttachmentRecord>> {
    let all_records = topology.ctx.registry()?.read_all_hosts_records()?;
    let mut attachments = Vec::new();
    for record in all_records.attachments.records {
        attachments.extend(record.attachment_seen_from_veth_peer());
        attachments.push(record);
    }
    Ok(attachments)
}

/// Resolves an outside name such as `example.com`. Asks the tenant's DNS server if the source's
/// outbound access list has the name. Without an answer from there, asks the host's resolver, but
/// only for a name with a dot.
pub(super) fn resolve_external_name(
    topology: &HostTopology<'_>,
    name: &str,
    from: &TraceEndpointNetns,
) -> Vec<IpAddr> {
    let tenant_dns_addresses =
        access_lists::resolve_allowed_name_via_tenant_dns(topology, name, from);
    if !tenant_dns_addresses.is_empty() {
        return filter_by_source_family(tenant_dns_addresses, from);
    }

    let addresses = if name.contains('.')
        // The standard library's resolver wants a port, so 0 is passed and then discarded.
        && let Ok(resolved) = (name, 0).to_socket_addrs()
    {
        resolved.map(|address| address.ip()).collect()
    } else {
        Vec::new()
    };
    filter_by_source_family(addresses, from)
}

/// Returns a blockage if the source's own lookup of the name fails, although the records or this
/// host have addresses for it.
pub(super) fn check_source_can_resolve(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Result<Option<Blockage>> {
    let resolv_conf = dns_client::read_container_etc_file(from, "resolv.conf");
    // Only a container's name can be a DNS name, and only a source with a readable resolv.conf can
    // be tested.
    let Target::Container(name) = target else {
        return Ok(None);
    };
    let Some(resolv_conf) = resolv_conf else {
        return Ok(None);
    };

    let mut expected_addresses = resolve_tenant_addresses(topology, name, from)?;
    // Names outside tenants are expected to resolve only if netpipe has put its own DNS server into
    // the source's `resolv.conf`.
    if expected_addresses.is_empty() && resolv_conf.netpipe_server.is_some() {
        let answers = resolve_in_tenantless_networks(topology, name, from)?;
        expected_addresses.extend(answers.into_iter().map(|(ip, _)| ip));
    }

    // An entry in /etc/hosts takes precedence over DNS.
    let hosts_file_addresses = look_up_in_hosts_file(from, name);
    if !hosts_file_addresses.is_empty() {
        if !contradicts(&hosts_file_addresses, &expected_addresses) {
            return Ok(None);
        }
        let reason =
            format!("its /etc/hosts has the address {}", join_with_commas(&hosts_file_addresses));
        let hint = "remove the name from its `extra_hosts` or `--add-host`";
        return Ok(Some(build_dns_failure_blockage(from, name, &reason, hint)));
    }

    let servers = dns_client::first_three_resolv_conf_servers(&resolv_conf);
    if servers.is_empty() {
        return Ok(None);
    }
    if expected_addresses.is_empty() && !is_external_name(topology, target, name, from) {
        return Ok(None);
    }
    // `engine_lines` is the file without netpipe's own lines, and supplies the search domains.
    let answer = resolve_with_search_domains(from, &servers, &resolv_conf.engine_lines, name);
    let Some(reason) = describe_bad_dns_answer(&servers, answer.as_deref(), &expected_addresses)
    else {
        return Ok(None);
    };
    Ok(Some(build_dns_failure_blockage(from, name, &reason, &dns_failure_hint(topology, from))))
}

fn look_up_in_hosts_file(from: &TraceEndpointNetns, name: &str) -> Vec<IpAddr> {
    let text = dns_client::read_container_etc_file(from, "hosts").map(|file| file.engine_lines);
    dns_client::find_in_hosts_file(&text.unwrap_or_default(), name)
}

fn contradicts(addresses: &[IpAddr], expected: &[IpAddr]) -> bool {
    !expected.is_empty() && !addresses.iter().any(|ip| expected.contains(ip))
}

/// Returns whether `name`, the text of `target`, looks like a DNS name that netpipe does not know.
fn is_external_name(
    topology: &HostTopology<'_>,
    target: &Target,
    name: &str,
    from: &TraceEndpointNetns,
) -> bool {
    name.contains('.')
        && !name.contains('@')
        // A name with a dot may still be a container's, or one of netpipe's qualified names.
        && topology.ctx.resolve_target(target, None).is_err()
        && resolve_in_tenantless_networks(topology, name, from)
            .is_ok_and(|answers| answers.is_empty())
}

/// Returns what is wrong with the `answer` of the DNS `servers`, or `None` if nothing is. `answer`
/// is `None` if the servers failed.
fn describe_bad_dns_answer(
    servers: &[IpAddr],
    answer: Option<&[IpAddr]>,
    expected: &[IpAddr],
) -> Option<String> {
    let server_list = join_with_commas(servers);
    let Some(addresses) = answer else {
        return Some(format!("its DNS server {server_list} fails, or does not respond"));
    };
    if addresses.is_empty() {
        return Some(format!("its DNS server {server_list} has no address for that name"));
    }
    contradicts(addresses, expected).then(|| {
        format!("its DNS server {server_list} answers with {}", join_with_commas(addresses))
    })
}

fn dns_failure_hint(topology: &HostTopology<'_>, from: &TraceEndpointNetns) -> String {
    let state_dir = &topology.ctx.state_dir;
    if netpipe_context::agent::running_pid(state_dir).is_none() {
        let command = netpipe_context::setup_state::choose_agent_start_command(state_dir);
        return format!("start the agent, which starts the DNS server: {command}");
    }
    format!(
        "see the firewall rules and /etc/resolv.conf in {}, this host's /etc/resolv.conf, and \
             `netpipe status`",
        from.name
    )
}

/// Returns the blockage for a source that reaches the destination's address, but cannot resolve `name`.
fn build_dns_failure_blockage(
    from: &TraceEndpointNetns,
    name: &str,
    reason: &str,
    hint: &str,
) -> Blockage {
    let why = format!("it cannot resolve `{}`: {reason}", escape_and_truncate(name));
    Blockage::new(&from.name, why, hint).with_proof("packets to the address itself pass")
}

/// Resolves a name from inside the source, and tries the search domains of its resolv.conf while
/// there is no address. Returns `None` if the servers fail or do not respond.
fn resolve_with_search_domains(
    from: &TraceEndpointNetns,
    servers: &[IpAddr],
    resolv_conf: &str,
    name: &str,
) -> Option<Vec<IpAddr>> {
    let mut addresses = dns_client::resolve_name_in_source_netns(from, servers, name)?;
    for domain in netpipe_exec::dns::resolv_conf::parse_search_domains(resolv_conf) {
        if !addresses.is_empty() {
            break;
        }
        let full_name = format!("{name}.{domain}");
        addresses = dns_client::resolve_name_in_source_netns(from, servers, &full_name)?;
    }
    Some(addresses)
}

/// Keeps the addresses of the IP families that the source has. If no address would remain, keeps
/// the first address anyway, so that the trace can show why it is unreachable.
fn filter_by_source_family(mut addresses: Vec<IpAddr>, from: &TraceEndpointNetns) -> Vec<IpAddr> {
    addresses.sort_unstable();
    addresses.dedup();

    let first = addresses.first().copied();
    addresses.retain(|ip| {
        from.global_addresses().any(|source_address| source_address.ip.is_ipv4() == ip.is_ipv4())
    });
    if addresses.is_empty() {
        addresses.extend(first);
    }
    addresses
}

/// Returns an error if the name belongs to a stopped container in one of the source's networks or
/// tenants. A stopped Docker container has no attachment, but its address reservations still name
/// it.
pub(super) fn error_if_name_is_stopped_container(
    topology: &HostTopology<'_>,
    target: &Target,
    from: &TraceEndpointNetns,
) -> Option<Error> {
    let registry = topology.ctx.registry().ok()?;
    let requested = target.to_string();
    let tenants = topology.attachments_of(from).filter_map(|record| record.tenant.as_ref());
    let tenant_networks =
        tenants.flat_map(|tenant| topology.managed_networks.networks_of_tenant(tenant));
    let source_networks =
        topology.attachments_of(from).filter_map(|record| record.network.as_ref());
    let networks = source_networks.chain(tenant_networks.map(|network| &network.name));

    for network in networks {
        // The user may have written the name as `<NAME>.<NETWORK>`.
        let bare_name = requested.strip_suffix(&format!(".{network}")).unwrap_or(&requested);
        for (_, _, address_record) in registry.used_addresses(Some(network)).unwrap_or_default() {
            if let Some(note) = address_record.note.as_deref()
                && let Some(error) = error_if_reserved_for_stopped(note, bare_name)
            {
                return Some(error);
            }
        }
    }
    None
}

/// Returns an error if a reservation's `note` names a stopped Docker container that matches `requested`.
fn error_if_reserved_for_stopped(note: &str, requested: &str) -> Option<Error> {
    let ReservationNote::Docker(host, container) = ReservationNote::from(note) else {
        return None;
    };
    // A reservation that is in use belongs to a running container.
    if container.in_use || !container_has_name_or_service(&container.name, requested) {
        return None;
    }

    let name = escape_and_truncate(&container.name);
    let host = escape_and_truncate(host);
    let error = Error::not_found(format!("container `{name}` is stopped, on host `{host}`"));
    Some(
        error
            .with_hint(format!("start it on {host}: {}", command!("docker start", container.name))),
    )
}

/// Returns whether a container has this name, or is named `PROJECT-NAME-NUMBER` like a Compose
/// service's containers.
fn container_has_name_or_service(container: &str, name: &str) -> bool {
    if container.eq_ignore_ascii_case(name) {
        return true;
    }
    let Some((project_and_service, number)) = container.rsplit_once('-') else {
        return false;
    };
    let Some(project_with_dash) = project_and_service.strip_suffix(name) else {
        return false;
    };
    number.parse::<u32>().is_ok() && project_with_dash.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::container_has_name_or_service;

    #[test]
    fn a_stopped_container_is_known_by_its_name_or_its_service() {
        for container in ["db", "DB", "shop-db-1", "my-shop-db-12"] {
            assert!(container_has_name_or_service(container, "db"), "{container}");
        }
        for container in ["", "db-1", "shop-mariadb-1", "shop-db-old", "shop-db"] {
            assert!(!container_has_name_or_service(container, "db"), "{container}");
        }
    }
}
