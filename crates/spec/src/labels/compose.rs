//! Reads a container's Compose project and service from its labels.
//!
//! Two kinds of container have those labels but should not get the service's DNS name: a *one-off*
//! container from `docker compose run`, which is a job and not a replica, and one that has merely
//! inherited the labels from an image that Compose built.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::definitions::{
    COMPOSE_HASH_LABEL, COMPOSE_ONE_OFF_LABEL, COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL,
    SERVICE_LABEL,
};
use crate::{ComposeName, DnsAlias, ParsedServiceLabel};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComposeIdentity {
    pub project: ComposeName,
    pub service: ComposeName,
    /// For a one-off container (`docker compose run`), the names by which access lists match it:
    /// its Compose service and the services in its `netpipe.service` label. DNS does not resolve
    /// these names to the container. Empty for other containers.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub job_of: Vec<DnsAlias>,
}

impl ComposeIdentity {
    pub fn parse(labels: &BTreeMap<String, String>) -> Option<Self> {
        let (project, service) = compose_project_and_service(labels)?;
        let job_of = if is_one_off(labels) {
            access_list_names_of_one_off_container(&service, labels)
        } else {
            Vec::new()
        };

        Some(Self { project, service, job_of })
    }
}

fn access_list_names_of_one_off_container(
    service: &ComposeName,
    labels: &BTreeMap<String, String>,
) -> Vec<DnsAlias> {
    let service_label: ParsedServiceLabel =
        labels.get(SERVICE_LABEL).and_then(|text| text.parse().ok()).unwrap_or_default();

    let mut names = vec![service.as_str()];
    names.extend(service_label.services.iter().map(|name| name.as_str()));
    names.into_iter().filter_map(|name| name.parse().ok()).collect()
}

/// Returns the Compose project and service that the labels name. The labels may have been inherited
/// from the image.
pub fn compose_project_and_service(
    labels: &BTreeMap<String, String>,
) -> Option<(ComposeName, ComposeName)> {
    let parse_label = |name| labels.get(name)?.parse().ok();
    parse_label(COMPOSE_PROJECT_LABEL).zip(parse_label(COMPOSE_SERVICE_LABEL))
}

pub fn is_one_off(labels: &BTreeMap<String, String>) -> bool {
    labels.get(COMPOSE_ONE_OFF_LABEL).is_some_and(|value| value == "True")
}

/// Returns the Compose service name that DNS resolves to this container. Returns `None` for a
/// one-off container, for a container that Compose did not create, and if the name is not a valid
/// DNS name.
pub fn compose_dns_alias(labels: &BTreeMap<String, String>) -> Option<DnsAlias> {
    // The service label is no proof, because an image that Compose built has it too.
    let is_created_by_compose = labels.contains_key(COMPOSE_HASH_LABEL);
    if !is_created_by_compose || is_one_off(labels) {
        return None;
    }
    labels.get(COMPOSE_SERVICE_LABEL)?.parse().ok()
}
