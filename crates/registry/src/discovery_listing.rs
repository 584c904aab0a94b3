//! The data that netpipe's discovery API shows about a container, called its *listing*.
//!
//! Each host copies these details from its engine into the attachment record, while any container
//! in the network uses discovery. The listing is therefore saved, republished and deleted with that
//! record. `docs/design/discovery.md` has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lifecycle::LifecyclePhase;
use crate::query::AttachmentFilter;
use crate::record::{AttachmentRecord, encode};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::BackendHealth;
use netpipe_spec::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerDiscoveryRecord {
    pub container: Arc<ContainerDescription>,
    pub health: BackendHealth,
    /// Whether the container may query the discovery API, because it has the label
    /// `netpipe.discovery=true`.
    #[serde(rename = "asks", skip_serializing_if = "std::ops::Not::not", default)]
    pub uses_discovery: bool,
    /// The running containers that share this container's network namespace, and so have no
    /// attachment.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub sidecars: Vec<(Arc<ContainerDescription>, BackendHealth)>,
}

impl ContainerDiscoveryRecord {
    pub fn container_and_sidecars(
        &self,
    ) -> impl Iterator<Item = (&Arc<ContainerDescription>, BackendHealth)> {
        let sidecars = self.sidecars.iter().map(|(description, health)| (description, *health));
        std::iter::once((&self.container, self.health)).chain(sidecars)
    }
}

/// The container details that netpipe copies from the engine for its discovery API. Any detail that
/// is not a field here is never stored or shown to a discovery client.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDescription {
    pub id: String,
    pub name: String,
    pub image: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image_id: String,
    /// The container's creation time, in seconds since 1970.
    pub created: i64,
    /// The container's start time, in seconds since 1970.
    pub started: i64,
    pub has_check: bool,
    pub labels: BTreeMap<String, String>,
    /// The exposed ports, each with its protocol.
    pub ports: BTreeSet<(u16, String)>,
    /// Whether the container's labels and ports were omitted because they were too large.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_too_large: bool,
}

impl ContainerDescription {
    pub const MAX_JSON_BYTES: usize = 64 << 10;

    /// The length to which the name of an oversized description is cut.
    const MAX_STRIPPED_NAME_CHARS: usize = 255;

    /// Reduces an oversized description to its ID and name. All labels are dropped rather than
    /// some, because a missing label might be the one that protects the container.
    #[must_use]
    pub fn with_only_id_and_name_if_too_large(self) -> Self {
        if encode(&self).is_ok_and(|text| text.len() <= Self::MAX_JSON_BYTES) {
            return self;
        }
        Self {
            id: self.id,
            name: self.name.chars().take(Self::MAX_STRIPPED_NAME_CHARS).collect(),
            is_too_large: true,
            ..Self::default()
        }
    }

    /// Returns whether two containers are probably replicas of each other. Both must be in the same
    /// Compose project, or in none. They must also have the same Compose service; without a
    /// service, their image names are compared, ignoring the tag.
    pub fn is_replica_of(&self, other: &Self) -> bool {
        let is_same_project =
            self.labels.get(COMPOSE_PROJECT_LABEL) == other.labels.get(COMPOSE_PROJECT_LABEL);
        is_same_project
            && self.compose_service_or_image_name() == other.compose_service_or_image_name()
    }

    fn compose_service_or_image_name(&self) -> &str {
        match self.labels.get(COMPOSE_SERVICE_LABEL) {
            Some(service) => service,
            None => self.image_repository(),
        }
    }

    /// Returns the container's image name without its tag or digest.
    pub fn image_repository(&self) -> &str {
        let without_digest = self.image.split('@').next().unwrap_or_default();
        match without_digest.rsplit_once(':') {
            // A colon before a slash belongs to the registry's port, not to a tag.
            Some((repository, tag)) if !tag.contains('/') => repository,
            _ => without_digest,
        }
    }
}

impl AttachmentRecord {
    /// Returns the container's health if it is a service backend or listed in discovery. The health
    /// of other containers is not tracked.
    pub fn tracked_health(&self) -> Option<BackendHealth> {
        let listed_health = self.listing.as_ref().map(|listing| listing.health);
        self.backend_health().or(listed_health)
    }

    /// Returns whether the attachment connects an engine's container to a network, which discovery
    /// requires.
    pub fn is_engine_container_in_network(&self) -> bool {
        self.network.is_some() && self.short_container_id().is_some()
    }

    /// Returns whether the record allows discovery clients to see the container. Its host may still
    /// be unreachable or drained.
    pub fn is_discoverable(&self) -> bool {
        let is_ready = |listing: &ContainerDiscoveryRecord| {
            listing.health == BackendHealth::Healthy && !listing.container.is_too_large
        };
        // The link has to work. It does while addresses are being added or settings changed, but
        // not while it is being created, recreated or removed.
        let is_usable = matches!(
            self.phase(),
            LifecyclePhase::Active | LifecyclePhase::Extending | LifecyclePhase::Updating
        );
        is_usable && self.listing.as_ref().is_some_and(is_ready)
    }

    /// Returns whether the record makes routers or proxies send new connections to the container.
    pub fn gets_new_connections(&self) -> bool {
        self.is_healthy_backend() || self.is_discoverable()
    }
}

impl Registry<'_> {
    /// Returns this host's attachments that are service backends or listed in discovery.
    pub fn health_tracked_attachments(&self) -> Result<Vec<AttachmentRecord>> {
        let mut records =
            self.find_attachments(&[AttachmentFilter::Services, AttachmentFilter::Listing])?;
        records.retain(|record| record.tracked_health().is_some());
        Ok(records)
    }

    /// Returns the attachments of all hosts that are listed in discovery. This reads every
    /// attachment record.
    pub fn list_discovery_attachments_of_all_hosts(&self) -> Result<Vec<AttachmentRecord>> {
        let pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        Ok(pairs
            .iter()
            .filter_map(|pair| AttachmentFilter::Listing.decode_if_matches(&pair.key, &pair.value))
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::ContainerDescription;

    fn sample_description(image: &str, labels: &[(&str, &str)]) -> ContainerDescription {
        let label = |(name, value): &(&str, &str)| {
            (format!("com.docker.compose.{name}"), (*value).to_owned())
        };
        ContainerDescription {
            image: image.into(),
            labels: labels.iter().map(label).collect(),
            ..ContainerDescription::default()
        }
    }

    #[test]
    fn a_container_keeps_all_of_its_labels_or_none() {
        let long = "x".repeat(ContainerDescription::MAX_JSON_BYTES / 2);
        let fitting = sample_description("web", &[("a", &long), ("b", "1")]);
        assert_eq!(fitting.clone().with_only_id_and_name_if_too_large(), fitting);

        let stripped = sample_description("web", &[("a", &long), ("b", &long), ("c", "1")])
            .with_only_id_and_name_if_too_large();
        assert!(stripped.is_too_large && stripped.labels.is_empty());
    }

    #[test]
    fn replicas_have_one_service_or_one_repository() {
        let web = sample_description("registry:5000/web:1", &[]);
        assert!(web.is_replica_of(&sample_description("registry:5000/web", &[])));
        assert!(web.is_replica_of(&sample_description("registry:5000/web:2@sha256:00", &[])));
        assert!(!web.is_replica_of(&sample_description("registry:5000/db:1", &[])));

        let in_service = |image, service| {
            sample_description(image, &[("project", "shop"), ("service", service)])
        };
        assert!(in_service("a", "web").is_replica_of(&in_service("b", "web")));
        assert!(!in_service("a", "web").is_replica_of(&in_service("a", "worker")));
    }
}
