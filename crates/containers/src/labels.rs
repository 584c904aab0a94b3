//! A container's labels and annotations, of which some may be its image's.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use netpipe_spec::labels::{
    PUBLISH, SERVICE, depends_on_image, is_backend, is_list, is_netpipes, is_one_off, set_aside,
};
use netpipe_spec::{ContainerLabels, ServicesAndPorts};

/// An engine's API merges a container's labels with those of its image, and
/// [`Engine::remove_image_labels`](crate::Engine::remove_image_labels) separates them again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLabels {
    all: BTreeMap<String, String>,
    /// The names of those that are annotations.
    annotations: Vec<String>,
    /// The image whose labels may be among them. A container of Podman's `--rootfs` has none.
    image: Option<String>,
}

impl Deref for EngineLabels {
    type Target = BTreeMap<String, String>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

type Given = Option<HashMap<String, String>>;

impl EngineLabels {
    pub(super) fn of_api(labels: Given, annotations: Given, image: Option<String>) -> Self {
        let [labels, annotations] =
            [labels, annotations].map(|it| it.into_iter().flatten().collect());
        let image = image.filter(|id| !id.is_empty());
        Self {
            image,
            ..Self::of_own(labels, annotations)
        }
    }

    /// For labels from which the image's have been removed already.
    pub(super) fn of_own(
        mut all: BTreeMap<String, String>,
        mut annotations: BTreeMap<String, String>,
    ) -> Self {
        annotations.retain(|name, _| is_netpipes(name));
        let names = annotations.keys().cloned().collect();
        all.append(&mut annotations);
        Self {
            all,
            annotations: names,
            image: None,
        }
    }

    pub fn is_annotation(&self, name: &str) -> bool {
        self.annotations.iter().any(|it| it == name)
    }

    /// The image that has to be looked at before these labels can be trusted.
    pub fn unchecked_image(&self) -> Option<&str> {
        let matters = |name: &String| depends_on_image(name) && !self.is_annotation(name);
        self.image.as_deref().filter(|_| self.keys().any(matters))
    }

    pub(super) fn set_aside(&mut self, of_image: &BTreeMap<String, String>) {
        set_aside(&mut self.all, |name, value| {
            of_image.get(name).is_some_and(|it| it == value)
                && !self.annotations.iter().any(|it| it == name)
        });
        self.image = None;
    }

    pub fn has_lists(&self) -> bool {
        self.keys().any(|name| is_list(name))
    }

    /// A one-off job has the lists of its Compose service, and not its services and ports.
    pub fn has_offer(&self) -> bool {
        !is_one_off(self) && (is_backend(self) || self.contains_key(PUBLISH))
    }

    pub fn parse(&self) -> ContainerLabels {
        // The agent reports a mistake in an announcement, which must not cost the container its ports.
        let mut all = self.all.clone();
        all.retain(|name, _| name != SERVICE || is_backend(self));
        let mut parsed = ContainerLabels::parse(&all);
        if !self.has_offer() {
            parsed.offer = Ok(ServicesAndPorts::default());
        }
        parsed
    }
}
