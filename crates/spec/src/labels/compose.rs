//! A container's part in its Compose project.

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
    /// For a one-off job, the names by which access lists know its Compose service. DNS does not answer them.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub job_of: Vec<DnsAlias>,
    /// Whether it can write to a volume, so that a copy on another host has other data.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub has_volume: bool,
}

impl ComposeIdentity {
    pub fn parse(all: &BTreeMap<String, String>, has_volume: bool) -> Option<Self> {
        let (project, service) = compose_project_and_service(all)?;
        let label: Option<ParsedServiceLabel> =
            all.get(SERVICE_LABEL).and_then(|text| text.parse().ok());
        let backed = label
            .iter()
            .flat_map(|it| &it.services)
            .map(|it| it.as_str());
        let names = [service.as_str()]
            .into_iter()
            .chain(backed)
            .filter(|_| is_one_off(all));
        let job_of = names.filter_map(|name| name.parse().ok()).collect();
        Some(Self {
            project,
            service,
            job_of,
            has_volume,
        })
    }
}

/// The Compose project and service in these labels, which may be an image's.
pub fn compose_project_and_service(
    all: &BTreeMap<String, String>,
) -> Option<(ComposeName, ComposeName)> {
    let label = |name| all.get(name)?.parse().ok();
    label(COMPOSE_PROJECT_LABEL).zip(label(COMPOSE_SERVICE_LABEL))
}

pub fn is_one_off(all: &BTreeMap<String, String>) -> bool {
    all.get(COMPOSE_ONE_OFF_LABEL)
        .is_some_and(|it| it == "True")
}

/// The Compose service whose DNS name a container has. A one-off job has none.
pub fn compose_dns_alias(all: &BTreeMap<String, String>) -> Option<DnsAlias> {
    all.get(COMPOSE_HASH_LABEL).filter(|_| !is_one_off(all))?;
    all.get(COMPOSE_SERVICE_LABEL)?.parse().ok()
}
