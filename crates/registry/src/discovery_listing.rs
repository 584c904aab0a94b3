//! What discovery shows of a container. It is a part of the attachment's record while the network has an asker, so it
//! is saved, given back and deleted with that record. docs/design/discovery.md has the reasons.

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
    /// Whether the container is an asker: it has the label `netpipe.discovery=true`.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub asks: bool,
    /// The running containers that share its network namespace, and so have no attachment.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub sidecars: Vec<(Arc<ContainerDescription>, BackendHealth)>,
}

impl ContainerDiscoveryRecord {
    /// The container, and then its sidecars.
    pub fn container_and_sidecars(
        &self,
    ) -> impl Iterator<Item = (&Arc<ContainerDescription>, BackendHealth)> {
        let sidecars = self.sidecars.iter().map(|(about, health)| (about, *health));
        std::iter::once((&self.container, self.health)).chain(sidecars)
    }
}

/// All that leaves a container's engine. No other fact can reach the store or an asker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerDescription {
    pub id: String,
    pub name: String,
    pub image: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image_id: String,
    /// Seconds since 1970.
    pub created: i64,
    pub started: i64,
    pub has_check: bool,
    pub labels: BTreeMap<String, String>,
    /// The exposed ports, each with its protocol.
    pub ports: BTreeSet<(u16, String)>,
    /// Whether its labels and ports were left out for their size.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_too_large: bool,
}

impl ContainerDescription {
    /// The most bytes of its JSON.
    pub const MAX_JSON_BYTES: usize = 64 << 10;

    /// A container that is too large keeps no label at all, because the missing one might be the one that guards it.
    #[must_use]
    pub fn stripped_if_too_large(self) -> Self {
        if encode(&self).is_ok_and(|text| text.len() <= Self::MAX_JSON_BYTES) {
            return self;
        }
        Self {
            id: self.id,
            name: self.name.chars().take(255).collect(),
            is_too_large: true,
            ..Self::default()
        }
    }

    /// Whether both are likely to be replicas: of one Compose service, or else of one image in any version.
    pub fn is_replica_of(&self, other: &Self) -> bool {
        fn replica_group_key(of: &ContainerDescription) -> (Option<&String>, &str) {
            let service = of
                .labels
                .get(COMPOSE_SERVICE_LABEL)
                .map_or(of.image_repository(), String::as_str);
            (of.labels.get(COMPOSE_PROJECT_LABEL), service)
        }
        replica_group_key(self) == replica_group_key(other)
    }

    /// Its image without a tag or a digest.
    pub fn image_repository(&self) -> &str {
        let named = self.image.split('@').next().unwrap_or_default();
        let parts = named.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        parts.map_or(named, |(repository, _)| repository)
    }
}

impl AttachmentRecord {
    /// The health of a backend or a listed container. Only theirs is followed.
    pub fn tracked_health(&self) -> Option<BackendHealth> {
        let listed = self.listing.as_ref().map(|it| it.health);
        self.backend_health().or(listed)
    }

    /// Whether it connects an engine's container to a network.
    pub fn is_discovery_candidate(&self) -> bool {
        self.network.is_some() && self.short_container_id().is_some()
    }

    /// Whether its record lets askers see it. Its host may still be drained or unreachable.
    pub fn is_discoverable(&self) -> bool {
        let is_ready = |it: &ContainerDiscoveryRecord| {
            it.health == BackendHealth::Healthy && !it.container.is_too_large
        };
        self.listing.as_ref().is_some_and(is_ready)
            && matches!(
                self.phase(),
                LifecyclePhase::Active | LifecyclePhase::Extending | LifecyclePhase::Updating
            )
    }

    /// Whether its record has routers or proxies send it new connections.
    pub fn gets_new_connections(&self) -> bool {
        self.is_healthy_backend() || self.is_discoverable()
    }
}

impl Registry<'_> {
    /// This host's backends and listed containers.
    pub fn health_tracked_attachments(&self) -> Result<Vec<AttachmentRecord>> {
        let mut all =
            self.find_attachments(&[AttachmentFilter::Services, AttachmentFilter::Listing])?;
        all.retain(|record| record.tracked_health().is_some());
        Ok(all)
    }

    /// The attachments of all hosts that have a listing. Reading them costs as much as all attachments.
    pub fn attachments_with_listing(&self) -> Result<Vec<AttachmentRecord>> {
        let pairs = self.kv.get_prefix(&keys::all_attachments_prefix())?;
        let all = pairs.iter();
        Ok(Vec::from_iter(all.filter_map(|it| {
            AttachmentFilter::Listing.decode_if_matches(&it.key, &it.value)
        })))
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
        assert_eq!(fitting.clone().stripped_if_too_large(), fitting);
        let cut = sample_description("web", &[("a", &long), ("b", &long), ("c", "1")])
            .stripped_if_too_large();
        assert!(cut.is_too_large && cut.labels.is_empty());
    }

    #[test]
    fn replicas_have_one_service_or_one_repository() {
        let web = sample_description("registry:5000/web:1", &[]);
        assert!(web.is_replica_of(&sample_description("registry:5000/web", &[])));
        assert!(web.is_replica_of(&sample_description("registry:5000/web:2@sha256:00", &[])));
        assert!(!web.is_replica_of(&sample_description("registry:5000/db:1", &[])));
        let named = |image, service| {
            sample_description(image, &[("project", "shop"), ("service", service)])
        };
        assert!(named("a", "web").is_replica_of(&named("b", "web")));
        assert!(!named("a", "web").is_replica_of(&named("a", "worker")));
    }
}
