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

fn find_service_name_clashes(records: &[AttachmentRecord]) -> Vec<Finding> {
    let [
        mut backing_projects,
        mut projects_in_tenant,
        mut projects_in_network,
    ] = [const { NamesByScopedName::new() }; 3];
    let [mut project_services, mut volume_hosts] = [const { NamesByScopedName::new() }; 2];
    // Collect the backends by project and service, because a container is a backend on only one of
    // its links in a tenant.
    let backends: BTreeSet<_> = records
        .iter()
        .filter(|record| record.backend.is_some())
        .filter_map(AttachmentRecord::compose_project_and_service)
        .collect();

    for record in records {
        let (Some((project, service)), Some(network)) =
            (record.compose_project_and_service(), &record.network)
        else {
            continue;
        };
        let network = network.as_str();
        let tenant = record.tenant.as_ref().map_or("", |tenant| tenant.as_str());
        for backed_service in record.services() {
            add_name_to_multimap(
                &mut backing_projects,
                (tenant, backed_service.name.as_str()),
                project,
            );
        }

        add_name_to_multimap(&mut project_services, (network, project), service);
        if !backends.contains(&(project, service))
            && record.dns_names().contains(&service.to_ascii_lowercase())
        {
            add_name_to_multimap(&mut projects_in_tenant, (tenant, service), project);
            add_name_to_multimap(&mut projects_in_network, (network, service), project);
            if record
                .compose
                .as_ref()
                .is_some_and(|compose| compose.has_volume)
            {
                add_name_to_multimap(&mut volume_hosts, (network, service), &record.owner.host);
            }
        }
    }

    let quote_all = |names: &BTreeSet<&str>| {
        join_with_commas(
            names
                .iter()
                .map(|name| format!("`{}`", escape_and_truncate(name))),
        )
    };

    let mut findings = Vec::new();
    for (key @ (tenant, name), mut projects) in backing_projects {
        // A service's name takes precedence over containers with that name, so count their projects
        // too.
        projects.extend(projects_in_tenant.remove(&key).unwrap_or_default());
        if projects.len() > 1 {
            let detail = format!(
                "the Compose projects {} share the service `{name}` of tenant `{tenant}`",
                quote_all(&projects)
            );
            findings.push(
                FindingCode::NameShared
                    .finding(name, detail)
                    .with_fix(SEPARATE_TENANTS_HINT),
            );
        }
    }

    for (key @ (network, name), projects) in projects_in_network {
        // Report a clash only if some project has a possible client in the network. On a proxy's
        // network, many projects have a service `web`, but no container looks up that name.
        let has_client = projects
            .iter()
            .any(|project| project_services[&(network, *project)].len() > 1);
        let hosts = volume_hosts.remove(&key).unwrap_or_default();
        let owners = quote_all(&projects);
        if projects.len() > 1 && has_client {
            let detail = format!(
                "`{name}` in network `{network}` resolves to containers of the Compose projects \
                 {owners}"
            );
            findings.push(
                FindingCode::NameShared
                    .finding(name, detail)
                    .with_fix(SEPARATE_TENANTS_HINT),
            );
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
