//! Identifies a container whose volumes make it differ from a container of the same name on
//! another host.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ComposeName;
use crate::labels::{
    REPLICAS_LABEL, compose_dns_alias, compose_project_and_service, declares_service_backend,
    parse_bool_label,
};

/// A container that has writable volumes and is no replica, so that its DNS names may lead to its
/// host only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatefulContainer {
    pub id: String,
    pub name: String,
    /// The Compose project and service. `None` also for a job of `docker compose run`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub compose: Option<(ComposeName, ComposeName)>,
    /// The socket of the container's engine.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    /// The directory in which the engine describes its containers.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub described_in: Option<PathBuf>,
}

/// Returns whether the labels say that the container is one of several replicas, as the backends of
/// a service are.
pub fn declares_replicas(labels: &BTreeMap<String, String>) -> bool {
    let label = labels.get(REPLICAS_LABEL);
    label.and_then(|text| parse_bool_label(text)) == Some(true) || declares_service_backend(labels)
}

/// Returns the project and service of a container that Compose would replace with another one.
pub fn compose_service_unless_one_off_container(
    labels: &BTreeMap<String, String>,
) -> Option<(ComposeName, ComposeName)> {
    compose_dns_alias(labels)?;
    compose_project_and_service(labels)
}
