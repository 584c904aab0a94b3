//! The check of `netpipe status` for DNS names that do not lead where the user may think.
//!
//! Two Compose projects can share a container's name or a load-balanced service, by accident or as
//! in a blue-green deployment. A container with volumes can run without a name that another host
//! had first.

use std::collections::{BTreeMap, BTreeSet};

use crate::finding::{Finding, FindingCode};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::labels::REPLICAS_LABEL;
use netpipe_spec::{escape_and_truncate, join_with_commas};

const SEPARATE_TENANTS_HINT: &str =
    "unless that is intended, give each project a network in a tenant of its own";

pub fn check_service_name_clashes(ctx: &Context) -> Result<Vec<Finding>> {
    let records = ctx.registry()?.read_all_hosts_records()?;
    Ok(find_service_name_clashes(&records.attachments.records))
}

/// A name within a tenant. The tenant is empty for networks without one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NameInTenant<'r> {
    tenant: &'r str,
    name: &'r str,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NameInNetwork<'r> {
    network: &'r str,
    name: &'r str,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ProjectInNetwork<'r> {
    network: &'r str,
    project: &'r str,
}

#[derive(Default)]
struct NameUsage<'r> {
    /// The projects that have backends of each load-balanced service.
    projects_with_backends: BTreeMap<NameInTenant<'r>, BTreeSet<&'r str>>,
    /// The projects whose containers answer to each DNS name.
    projects_with_dns_name: BTreeMap<NameInTenant<'r>, BTreeSet<&'r str>>,
    projects_in_network: BTreeMap<NameInNetwork<'r>, BTreeSet<&'r str>>,
    compose_services: BTreeMap<ProjectInNetwork<'r>, BTreeSet<&'r str>>,
}

fn find_service_name_clashes(records: &[AttachmentRecord]) -> Vec<Finding> {
    let usage = index_projects_by_dns_name(records);
    let mut findings = find_services_spanning_projects(&usage);
    for (&key, projects) in &usage.projects_in_network {
        findings.extend(find_cross_project_dns_name_clash(&usage, key, projects));
    }
    findings.extend(records.iter().filter_map(find_container_denied_its_dns_name));
    findings
}

fn index_projects_by_dns_name(records: &[AttachmentRecord]) -> NameUsage<'_> {
    // Identify the backends of load-balanced services by project and Compose service, not by
    // record. A container with several links in a tenant is recorded as a backend on only one of
    // them.
    let backends: BTreeSet<_> = records
        .iter()
        .filter(|record| record.backend.is_some())
        .filter_map(AttachmentRecord::compose_project_and_service)
        .collect();

    let mut usage = NameUsage::default();
    for record in records {
        let Some((project, compose_service)) = record.compose_project_and_service() else {
            continue;
        };
        let Some(network) = &record.network else {
            continue;
        };
        let network = network.as_str();
        let tenant = record.tenant.as_ref().map_or("", |tenant| tenant.as_str());

        for balanced_service in record.services() {
            let key = NameInTenant { tenant, name: balanced_service.name.as_str() };
            usage.projects_with_backends.entry(key).or_default().insert(project);
        }
        let key = ProjectInNetwork { network, project };
        usage.compose_services.entry(key).or_default().insert(compose_service);

        // Skip the backends of load-balanced services, which are intended replicas. Also skip a
        // one-off job (`docker compose run`), which belongs to a Compose service but does not
        // answer to its name.
        let answers_to_service_name = !backends.contains(&(project, compose_service))
            && record.dns_names_except_withheld().contains(&compose_service.to_ascii_lowercase());
        if answers_to_service_name {
            usage.record_project_uses_dns_name(
                tenant,
                NameInNetwork { network, name: compose_service },
                project,
            );
        }
    }
    usage
}

impl<'r> NameUsage<'r> {
    fn record_project_uses_dns_name(
        &mut self,
        tenant: &'r str,
        key: NameInNetwork<'r>,
        project: &'r str,
    ) {
        let tenant_key = NameInTenant { tenant, name: key.name };
        self.projects_with_dns_name.entry(tenant_key).or_default().insert(project);

        self.projects_in_network.entry(key).or_default().insert(project);
    }
}

fn join_names_in_backticks(names: &BTreeSet<&str>) -> String {
    join_with_commas(names.iter().map(|name| format!("`{}`", escape_and_truncate(name))))
}

fn find_services_spanning_projects(usage: &NameUsage<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, backing_projects) in &usage.projects_with_backends {
        // Also count the projects that have a container with the service's name, because the
        // service hides those containers in DNS.
        let mut projects = backing_projects.clone();
        if let Some(shadowed_projects) = usage.projects_with_dns_name.get(key) {
            projects.extend(shadowed_projects.iter().copied());
        }

        if projects.len() > 1 {
            let NameInTenant { tenant, name } = *key;
            let detail = format!(
                "the Compose projects {} share the service `{name}` of tenant `{tenant}`",
                join_names_in_backticks(&projects)
            );
            let finding = FindingCode::NameShared.finding(name, detail);
            findings.push(finding.with_fix(SEPARATE_TENANTS_HINT));
        }
    }
    findings
}

fn find_cross_project_dns_name_clash(
    usage: &NameUsage<'_>,
    key: NameInNetwork<'_>,
    projects: &BTreeSet<&str>,
) -> Option<Finding> {
    let NameInNetwork { network, name } = key;
    // Report a name clash only if one of the projects has a second service in the network, which
    // might look the name up. This avoids false alarms on a reverse proxy's network, where many
    // projects have a service `web` that no container looks up.
    let has_client = projects
        .iter()
        .any(|&project| usage.compose_services[&ProjectInNetwork { network, project }].len() > 1);
    if projects.len() <= 1 || !has_client {
        return None;
    }

    let owners = join_names_in_backticks(projects);
    let detail = format!(
        "`{name}` in network `{network}` resolves to containers of the Compose projects {owners}"
    );
    let finding = FindingCode::NameShared.finding(name, detail);
    Some(finding.with_fix(SEPARATE_TENANTS_HINT))
}

/// Returns a finding if a container runs without a name because its start could not be refused.
fn find_container_denied_its_dns_name(record: &AttachmentRecord) -> Option<Finding> {
    let name = record.withheld_names.iter().min_by_key(|name| name.len())?;
    let [name, container, host] = [name, &record.owner.target.to_string(), &record.owner.host]
        .map(|text| escape_and_truncate(text));
    let detail = format!(
        "`{name}` does not lead to container `{container}` on `{host}`, because one with its own \
         volumes had the name first on another host"
    );
    let fix = format!(
        "remove the unwanted one, and pass --no-deps to Compose; once the other is gone, a restart \
         of `{container}` gives it the name; for replicas, add the label {REPLICAS_LABEL}=true"
    );
    Some(FindingCode::NameShared.finding(&name, detail).with_fix(fix))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{AttachmentRecord, find_service_name_clashes};

    /// Builds a record from `HOST NETWORK PROJECT SERVICE [withheld] [backend] [job]`.
    fn parse_test_attachment(text: &str) -> AttachmentRecord {
        let fields = Vec::from_iter(text.split(' '));
        let mut record: AttachmentRecord = serde_json::from_value(json!({
            "version": 1, "host": fields[0], "target": "c", "ifname": "eth0", "state": "active", "boot_id": "b",
            "netns_cookie": 1, "kind": "bridge", "link": "br0", "mac": "02:00:00:00:00:02", "mtu": 1500,
            "tenant": "acme", "network": fields[1], "service": (!fields.contains(&"job")).then_some(fields[3]),
            "compose": {"project": fields[2], "service": fields[3]},
            "withheld_names": Vec::from_iter(fields.contains(&"withheld").then_some(fields[3])),
        }))
        .unwrap();
        if fields.contains(&"backend") {
            record.set_services(&[fields[3].parse().unwrap()]);
        }
        record
    }

    #[test]
    fn only_names_that_mislead_a_client_are_reported() {
        // Each case has records in the format of `parse_test_attachment`, separated by `|`, and a
        // part of the expected finding.
        for (records, expected) in [
            // Two projects have backends of one load-balanced service.
            ("h1 a live api backend|h1 b test api backend", Some("share the service `api`")),
            // One project's load-balanced service hides the other project's container.
            ("h1 a live api backend|h1 b test api", Some("share the service `api`")),
            // Two projects have a `db` in one network, where `app` may look it up.
            ("h1 a live db|h1 a test db|h1 a test app", Some("`db` in network `a`")),
            // The second `db` of a project runs without the name.
            ("h1 a live db|h2 a live db withheld", Some("on `h2`")),
            // The projects are in different networks.
            ("h1 a live db|h2 b test db", None),
            // No other container could look the name up.
            ("h1 a live web|h2 a test web", None),
            // Replicas without volumes are interchangeable.
            ("h1 a live web|h2 a live web", None),
            // A job does not answer to the name.
            ("h1 a live db|h1 a live app|h2 a test db job", None),
        ] {
            let findings = find_service_name_clashes(&Vec::from_iter(
                records.split('|').map(parse_test_attachment),
            ));
            assert_eq!(findings.len(), usize::from(expected.is_some()), "{records}");
            assert!(expected.is_none_or(|text| findings[0].detail.contains(text)), "{findings:?}");
        }
    }
}
