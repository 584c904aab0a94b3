//! Finds DNS names that resolve to several Compose projects, or to several copies of a database.
//! Either can be intended, as in a blue-green deployment, so these findings are warnings.

use std::collections::{BTreeMap, BTreeSet};

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{escape_and_truncate, join_with_commas};

const SEPARATE_TENANTS_HINT: &str =
    "unless that is intended, give each project a network in a tenant of its own";

pub fn check_service_name_clashes(ctx: &Context) -> Result<Vec<Finding>> {
    let records = ctx.registry()?.read_all_hosts_records()?;
    Ok(find_service_name_clashes(&records.attachments.records))
}

/// Sets of names, keyed by a scope (a tenant or a network) and a name within that scope.
type NamesByScopedName<'r> = BTreeMap<(&'r str, &'r str), BTreeSet<&'r str>>;

fn add_name_to_multimap<'r>(
    groups: &mut NamesByScopedName<'r>,
    key: (&'r str, &'r str),
    name: &'r str,
) {
    groups.entry(key).or_default().insert(name);
}

/// An index of the names that the containers of all Compose projects use.
#[derive(Default)]
struct NameUsage<'r> {
    /// The projects that have backends of a load-balanced service, by tenant and service.
    backing_projects: NamesByScopedName<'r>,
    /// The projects whose containers answer to a DNS name, by tenant and name.
    projects_in_tenant: NamesByScopedName<'r>,
    /// The projects whose containers answer to a DNS name, by network and name.
    projects_in_network: NamesByScopedName<'r>,
    /// The Compose services, by network and project.
    project_services: NamesByScopedName<'r>,
    /// The hosts on which a Compose service has a volume, by network and name.
    volume_hosts: NamesByScopedName<'r>,
}

fn find_service_name_clashes(records: &[AttachmentRecord]) -> Vec<Finding> {
    let usage = collect_name_usage(records);
    let mut findings = find_shared_services(&usage);
    findings.extend(find_ambiguous_dns_names(&usage));
    findings
}

fn collect_name_usage(records: &[AttachmentRecord]) -> NameUsage<'_> {
    // Identify the backends by project and Compose service instead of by record, because a
    // container is a backend on only one of its links in a tenant.
    let backends: BTreeSet<_> = records
        .iter()
        .filter(|record| record.backend.is_some())
        .filter_map(AttachmentRecord::compose_project_and_service)
        .collect();

    let mut usage = NameUsage::default();
    for record in records {
        let (Some((project, service)), Some(network)) =
            (record.compose_project_and_service(), &record.network)
        else {
            continue;
        };
        let network = network.as_str();
        let tenant = record.tenant.as_ref().map_or("", |tenant| tenant.as_str());

        for backed_service in record.services() {
            let key = (tenant, backed_service.name.as_str());
            add_name_to_multimap(&mut usage.backing_projects, key, project);
        }
        add_name_to_multimap(&mut usage.project_services, (network, project), service);

        let answers_to_service_name = !backends.contains(&(project, service))
            && record.dns_names().contains(&service.to_ascii_lowercase());
        if !answers_to_service_name {
            continue;
        }
        add_name_to_multimap(&mut usage.projects_in_tenant, (tenant, service), project);
        add_name_to_multimap(&mut usage.projects_in_network, (network, service), project);
        if record
            .compose
            .as_ref()
            .is_some_and(|compose| compose.has_volume)
        {
            add_name_to_multimap(
                &mut usage.volume_hosts,
                (network, service),
                &record.owner.host,
            );
        }
    }
    usage
}

fn quote_all(names: &BTreeSet<&str>) -> String {
    join_with_commas(
        names
            .iter()
            .map(|name| format!("`{}`", escape_and_truncate(name))),
    )
}

/// Finds load-balanced services whose name several projects use.
fn find_shared_services(usage: &NameUsage<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, backing_projects) in &usage.backing_projects {
        // Also count the projects that have a container with the service's name, because the
        // service hides those containers in DNS.
        let mut projects = backing_projects.clone();
        if let Some(shadowed_projects) = usage.projects_in_tenant.get(key) {
            projects.extend(shadowed_projects.iter().copied());
        }

        if projects.len() > 1 {
            let (tenant, name) = *key;
            let detail = format!(
                "the Compose projects {} share the service `{name}` of tenant `{tenant}`",
                quote_all(&projects)
            );
            let finding = FindingCode::NameShared.finding(name, detail);
            findings.push(finding.with_fix(SEPARATE_TENANTS_HINT));
        }
    }
    findings
}

/// Finds DNS names that resolve to containers of several Compose projects, or to replicas on
/// several hosts that each have their own volume.
fn find_ambiguous_dns_names(usage: &NameUsage<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, projects) in &usage.projects_in_network {
        let (network, name) = *key;
        // Report a name clash only if one of the projects has a second service in the network,
        // which might look the name up. This avoids false alarms on a reverse proxy's network,
        // where many projects have a service `web` that no container looks up.
        let has_client = projects
            .iter()
            .any(|project| usage.project_services[&(network, *project)].len() > 1);
        let hosts = usage.volume_hosts.get(key).cloned().unwrap_or_default();
        let owners = quote_all(projects);

        if projects.len() > 1 && has_client {
            let detail = format!(
                "`{name}` in network `{network}` resolves to containers of the Compose projects \
                 {owners}"
            );
            let finding = FindingCode::NameShared.finding(name, detail);
            findings.push(finding.with_fix(SEPARATE_TENANTS_HINT));
        } else if projects.len() == 1 && hosts.len() > 1 {
            let detail = format!(
                "`{name}` of Compose project {owners} runs on {}, each with its own volume, and \
                 its name resolves to all",
                quote_all(&hosts)
            );
            let fix = format!(
                "on the host of the unwanted copy, run `docker compose rm -sf {name}`, and pass \
                 --no-deps to `up` and `run`; for intended replicas, add the label \
                 netpipe.service={name}, or mount with :ro"
            );
            findings.push(FindingCode::NameShared.finding(name, detail).with_fix(fix));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{AttachmentRecord, find_service_name_clashes};

    /// Builds a record from `HOST NETWORK PROJECT SERVICE [volume] [backend] [job]`.
    fn parse_test_attachment(text: &str) -> AttachmentRecord {
        let fields = Vec::from_iter(text.split(' '));
        let mut record: AttachmentRecord = serde_json::from_value(json!({
            "version": 1, "host": fields[0], "target": "c", "ifname": "eth0", "state": "active", "boot_id": "b",
            "netns_cookie": 1, "kind": "bridge", "link": "br0", "mac": "02:00:00:00:00:02", "mtu": 1500,
            "tenant": "acme", "network": fields[1], "service": (!fields.contains(&"job")).then_some(fields[3]),
            "compose": {"project": fields[2], "service": fields[3], "has_volume": fields.contains(&"volume")},
        }))
        .unwrap();
        if fields.contains(&"backend") {
            record.set_services(&[fields[3].parse().unwrap()]);
        }
        record
    }

    #[test]
    fn only_names_that_mislead_a_client_are_reported() {
        for (records, expected) in [
            (
                "h1 a live api backend|h1 b test api backend",
                Some("share the service `api`"),
            ),
            (
                "h1 a live api backend|h1 b test api",
                Some("share the service `api`"),
            ),
            (
                "h1 a live db|h1 a test db|h1 a test app",
                Some("`db` in network `a`"),
            ),
            (
                "h1 a live db volume|h2 a live db volume",
                Some("runs on `h1`, `h2`"),
            ),
            ("h1 a live db volume|h2 b test db volume", None),
            ("h1 a live web volume|h2 a test web volume", None),
            ("h1 a live web|h2 a live web", None),
            ("h1 a live db volume|h2 a live db volume job", None),
            (
                "h1 a live web volume backend|h2 a live web volume backend",
                None,
            ),
        ] {
            let findings = find_service_name_clashes(&Vec::from_iter(
                records.split('|').map(parse_test_attachment),
            ));
            assert_eq!(findings.len(), usize::from(expected.is_some()), "{records}");
            assert!(
                expected.is_none_or(|text| findings[0].detail.contains(text)),
                "{findings:?}"
            );
        }
    }
}
