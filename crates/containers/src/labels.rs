//! A container's labels and annotations.
//!
//! An engine merges an image's labels into the container's, and an image must not be able to open
//! ports. So the labels that grant access are *distrusted* if they come from an image. The engine
//! does not say where a label came from, so one counts as inherited if the image has the same
//! value.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::runc_init::is_full_container_id;
use netpipe_base::{Error, Result};
use netpipe_spec::labels::{
    COMPOSE_HASH_LABEL, COMPOSE_HOOK_LABEL, COMPOSE_ONE_OFF_LABEL, PUBLISH_LABEL, SERVICE_LABEL,
    compose_project_and_service, declares_service_backend, is_access_list_label,
    is_label_distrusted_if_set_by_image, is_marked_as_image_label, is_netpipe_label, is_one_off,
    strip_image_labels,
};
use netpipe_spec::{ContainerLabels, ServiceExposureLabels};

/// A container's labels and netpipe annotations. An engine's API merges a container's labels with
/// its image's labels;
/// [`EngineClient::remove_image_labels`](crate::EngineClient::remove_image_labels) separates them
/// again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLabels {
    /// The labels and annotations together. `Deref` exposes this map, as in `self.keys()`.
    all: BTreeMap<String, String>,
    /// The names of the entries that are annotations rather than labels.
    annotations: Vec<String>,
    /// The id of the image whose labels may still be included. `None` once they have been removed,
    /// or for a Podman `--rootfs` container.
    image: Option<String>,
}

impl Deref for EngineLabels {
    type Target = BTreeMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

type ApiLabelMap = Option<HashMap<String, String>>;

impl EngineLabels {
    /// Builds the label set from an engine's response, in which `labels` still include those of
    /// `image`.
    pub(super) fn from_api(
        labels: ApiLabelMap,
        annotations: ApiLabelMap,
        image: Option<String>,
    ) -> Self {
        let [labels, annotations] =
            [labels, annotations].map(|map| map.into_iter().flatten().collect());
        let image = image.filter(|id| !id.is_empty());
        Self { image, ..Self::from_container_labels(labels, annotations) }
    }

    /// Builds the label set from labels that no longer include the image's labels.
    pub(super) fn from_container_labels(
        mut labels: BTreeMap<String, String>,
        mut annotations: BTreeMap<String, String>,
    ) -> Self {
        // Keep the annotations that are meant for netpipe, and merge them into the labels. An
        // annotation replaces a label of the same name.
        annotations.retain(|name, _| is_netpipe_label(name));
        let annotation_names = annotations.keys().cloned().collect();
        labels.append(&mut annotations);
        Self { all: labels, annotations: annotation_names, image: None }
    }

    pub fn is_annotation(&self, name: &str) -> bool {
        self.annotations.iter().any(|annotation| annotation == name)
    }

    /// Returns the id of the image that must be inspected before these labels can be trusted.
    ///
    /// `None` means that no check is needed or possible: none of the labels is a distrusted one,
    /// the image's labels have been removed already, or the container has no image.
    pub fn image_id_if_labels_need_verifying(&self) -> Option<&str> {
        let is_distrusted_label =
            |name: &String| is_label_distrusted_if_set_by_image(name) && !self.is_annotation(name);
        if self.keys().any(is_distrusted_label) { self.image.as_deref() } else { None }
    }

    /// Removes the distrusted labels that may be inherited from the image: those that have the same
    /// value in `image_labels`, and are not annotations.
    ///
    /// An inherited access list may be kept under a name with the prefix `image:`, because the user
    /// may have set the same list.
    pub(super) fn strip_labels_inherited_from_image(
        &mut self,
        image_labels: &BTreeMap<String, String>,
    ) {
        strip_image_labels(&mut self.all, |name, value| {
            let is_in_image =
                image_labels.get(name).is_some_and(|image_value| image_value == value);
            let is_annotation = self.annotations.iter().any(|annotation| annotation == name);
            is_in_image && !is_annotation
        });
        self.image = None;
    }

    /// If this container may be a Compose `pre_start` hook, returns the id of its service's
    /// container. Compose gives a hook's container the service's names and volumes, but none of its
    /// labels (`createPreStartContainer` in pkg/compose/pre_start.go).
    ///
    /// # Errors
    /// The container is certainly a hook, but its service's container cannot be determined.
    pub fn find_service_container_of_compose_hook<'a>(
        &self,
        volumes_from: &'a [String],
    ) -> Result<Option<&'a str>> {
        if !self.may_be_compose_pre_start_hook() {
            return Ok(None);
        }
        // Compose creates a hook's container with `--volumes-from` and the full id of the service's
        // container, which is the only trace of that container.
        if let [id] = volumes_from
            && is_full_container_id(id)
        {
            return Ok(Some(id));
        }

        // There is no trace of a service's container. If Compose has labelled this container as a
        // hook, fail, because it would escape the access lists. Otherwise treat it as an ordinary
        // container.
        let is_labelled_as_hook =
            self.get(COMPOSE_HOOK_LABEL).is_some_and(|hook| hook == "pre_start");
        if is_labelled_as_hook {
            let message =
                "cannot find the service of this `pre_start` hook, so its access lists are unknown";
            return Err(Error::failed(message)
                .with_hint("run the hook's command with `docker compose run` instead"));
        }
        Ok(None)
    }

    /// Returns whether these labels could be those of a `pre_start` hook: they name a Compose
    /// service, but lack the configuration hash that the service's own containers have.
    fn may_be_compose_pre_start_hook(&self) -> bool {
        compose_project_and_service(self).is_some() && !self.contains_key(COMPOSE_HASH_LABEL)
    }

    /// Copies the access list and service labels of a Compose service's container to these labels,
    /// which belong to its `pre_start` hook container.
    ///
    /// Also marks the hook as a one-off job, as `docker compose run` would. Image labels must
    /// already be removed from both. Does nothing if `service_labels` are not those of a container
    /// that Compose created for the same service, or if these labels have access lists of their
    /// own.
    pub fn inherit_hook_service_labels(&mut self, service_labels: &Self) {
        // A Compose `pre_start` hook never has access list labels of its own, apart from those of
        // its image. A container that has some was started with `docker run --volumes-from`
        // instead, so it inherits nothing.
        if self.keys().any(|name| is_access_list_label(name) && !is_marked_as_image_label(name)) {
            return;
        }

        // The container whose volumes are shared must be one that Compose has created for the same
        // project and service.
        if !service_labels.contains_key(COMPOSE_HASH_LABEL)
            || compose_project_and_service(service_labels) != compose_project_and_service(self)
        {
            return;
        }

        for (name, value) in service_labels.iter() {
            if is_access_list_label(name) || name == SERVICE_LABEL {
                self.all.insert(name.clone(), value.clone());
            }
        }
        self.all.insert(COMPOSE_ONE_OFF_LABEL.into(), "True".into());
        self.image = None;
    }

    pub fn has_access_lists(&self) -> bool {
        self.keys().any(|name| is_access_list_label(name))
    }

    /// Returns whether the container declares services or published ports. A one-off job counts as
    /// having neither, even if it carries those labels of its Compose service.
    pub fn has_services_or_ports(&self) -> bool {
        !is_one_off(self) && (declares_service_backend(self) || self.contains_key(PUBLISH_LABEL))
    }

    pub fn parse(&self) -> ContainerLabels {
        // Leave the service label out unless it makes the container a service's backend; an entry
        // `<NAME>:<PORT>`, for example, just announces a port. Otherwise a mistake in that label
        // would make the container lose its published ports. The result does not report such a
        // mistake.
        let mut labels = self.all.clone();
        labels.retain(|name, _| name != SERVICE_LABEL || declares_service_backend(self));

        let mut parsed = ContainerLabels::parse(&labels);
        // A one-off job may carry its Compose service's labels for services and ports. Discard what
        // was parsed from them, including any error.
        if !self.has_services_or_ports() {
            parsed.service_exposure = Ok(ServiceExposureLabels::default());
        }
        parsed
    }
}

#[cfg(test)]
mod tests {
    use super::EngineLabels;

    const SAMPLE_HOOK_LABELS: &str =
        "com.docker.compose.project=shop com.docker.compose.service=app";

    fn parse_labels(text: &str) -> EngineLabels {
        let pairs = text.split(' ').filter_map(|label| label.split_once('='));
        let labels = pairs.map(|(name, value)| (name.into(), value.into()));
        EngineLabels::from_container_labels(labels.collect(), [].into())
    }

    fn sample_service_labels() -> String {
        format!(
            "{SAMPLE_HOOK_LABELS} com.docker.compose.config-hash=1 netpipe.out=none netpipe.service=api netpipe.publish=80:80"
        )
    }

    #[test]
    fn a_hook_inherits_nothing_from_another_service() {
        let other_service = sample_service_labels().replace("=app", "=db");
        let mut hook = parse_labels(SAMPLE_HOOK_LABELS);
        hook.inherit_hook_service_labels(&parse_labels(&other_service));
        assert_eq!(hook, parse_labels(SAMPLE_HOOK_LABELS));
    }

    #[test]
    fn a_container_with_its_own_access_list_inherits_nothing() {
        let with_own_list = parse_labels(&format!("{SAMPLE_HOOK_LABELS} netpipe.out=53"));
        let mut job = with_own_list.clone();
        job.inherit_hook_service_labels(&parse_labels(&sample_service_labels()));
        assert_eq!(job, with_own_list);
    }

    #[test]
    fn a_hook_gets_the_lists_of_its_own_service_and_none_of_its_ports() {
        let mut hook = parse_labels(SAMPLE_HOOK_LABELS);
        hook.inherit_hook_service_labels(&parse_labels(&sample_service_labels()));
        let parsed = hook.parse();
        assert_eq!(parsed.lists.unwrap().outbound.unwrap().to_string(), "none");
        assert!(parsed.service_exposure.unwrap().is_empty());
    }

    #[test]
    fn a_hook_without_a_known_service_is_refused() {
        let id = ["a".repeat(64)];
        assert!(
            parse_labels(SAMPLE_HOOK_LABELS)
                .find_service_container_of_compose_hook(&id)
                .unwrap()
                .is_some()
        );
        assert!(
            parse_labels(SAMPLE_HOOK_LABELS)
                .find_service_container_of_compose_hook(&[])
                .unwrap()
                .is_none()
        );
        assert!(parse_labels("a=b").find_service_container_of_compose_hook(&id).unwrap().is_none());

        let marked =
            parse_labels(&format!("{SAMPLE_HOOK_LABELS} com.docker.compose.hook=pre_start"));
        assert!(marked.find_service_container_of_compose_hook(&[]).is_err());
    }
}
