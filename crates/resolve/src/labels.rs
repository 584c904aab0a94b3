//! The labels by which containers give their access lists, services and ports, as an engine's API reports them.

use std::collections::{BTreeMap, HashMap};

use bollard::models::{ContainerInspectResponse, ContainerSummary};
use bollard::query_parameters::ListContainersOptions;

use crate::api::filters;
use crate::connected::has_link;
use crate::docker::{Engine, own_name};
use netpipe_base::Result;
use netpipe_spec::ServicesAndPorts;
use netpipe_spec::access::labels::is_list;
use netpipe_sys::signal::Interrupt;

/// A container's labels and annotations that give access lists, services or ports, or were meant to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkLabels {
    /// Those that may have come from the image.
    merged: BTreeMap<String, String>,
    /// Those that are known to be the container's own.
    own: BTreeMap<String, String>,
    image: String,
}

type Given<'g> = Option<&'g HashMap<String, String>>;

/// A container of `docker compose run` has the lists of its Compose service, and not its services and ports.
fn of_links<'a>(
    all: impl Iterator<Item = (&'a String, &'a String)> + Clone,
) -> BTreeMap<String, String> {
    let is_one_off =
        (all.clone()).any(|(name, value)| name == ServicesAndPorts::ONE_OFF && value == "True");
    let is_offer = |name: &str, value: &str| {
        name == ServicesAndPorts::PUBLISH || ServicesAndPorts::names_service(name, value)
    };
    let meant = all.filter(|(name, value)| is_list(name) || !is_one_off && is_offer(name, value));
    let owned = meant.map(|(name, value)| (name.clone(), value.clone()));
    owned.collect()
}

impl LinkLabels {
    pub(super) fn new(labels: Given<'_>, annotations: Given<'_>, image: Option<&str>) -> Self {
        Self {
            merged: of_links(labels.into_iter().flatten()),
            own: of_links(annotations.into_iter().flatten()),
            image: image.unwrap_or_default().to_owned(),
        }
    }

    /// From labels among which are none of the image's.
    pub(super) fn of_own(all: &BTreeMap<String, String>) -> Self {
        Self {
            own: of_links(all.iter()),
            ..Self::default()
        }
    }

    pub(super) fn of_inspected(found: &ContainerInspectResponse) -> Self {
        let (config, options) = (found.config.as_ref(), found.host_config.as_ref());
        Self::new(
            config.and_then(|config| config.labels.as_ref()),
            options.and_then(|options| options.annotations.as_ref()),
            found.image.as_deref(),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.merged.is_empty() && self.own.is_empty()
    }

    pub fn has_lists(&self) -> bool {
        self.names().any(|name| is_list(name))
    }

    pub fn has_offer(&self) -> bool {
        self.names().any(|name| ServicesAndPorts::is_label(name))
    }

    /// The names of all, whoever has set them.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.merged.keys().chain(self.own.keys())
    }

    /// Those that count. The builder of an image does not decide who reaches its containers.
    pub fn without_images(
        &self,
        engine: impl FnOnce() -> Result<Engine>,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, String>> {
        let mut all = self.merged.clone();
        // A container of Podman's `--rootfs` has no image.
        if !all.is_empty() && !self.image.is_empty() {
            let of_image = engine()?.image_labels(&self.image, interrupt)?;
            all.retain(|name, value| of_image.get(name) != Some(value));
        }
        all.extend(self.own.clone());
        Ok(all)
    }
}

/// A container that has such labels.
#[derive(Debug, Default)]
pub struct Labelled {
    pub id: String,
    pub name: String,
    pub is_running: bool,
    pub labels: LinkLabels,
    /// Such as `host` or `container:ID`.
    pub network_mode: String,
    /// The names of its networks, each with the engine's id of the link.
    pub networks: BTreeMap<String, String>,
}

impl Labelled {
    fn of((found, state): (ContainerSummary, String)) -> Option<Self> {
        let options = found.host_config.unwrap_or_default();
        let (labels, annotations) = (found.labels.as_ref(), options.annotations.as_ref());
        let labels = LinkLabels::new(labels, annotations, found.image_id.as_deref());
        let networks = found.network_settings.and_then(|all| all.networks);
        let networks = networks.into_iter().flatten();
        let networks = networks.filter(|(name, _)| has_link(name));
        let networks = networks.map(|(name, link)| (name, link.endpoint_id.unwrap_or_default()));
        Some(Self {
            id: found.id?,
            name: own_name(&found.names?)?,
            is_running: state == "running",
            labels,
            network_mode: options.network_mode.unwrap_or_default(),
            networks: networks.collect(),
        })
    }
}

impl Engine {
    /// The containers that have labels for their links; with `id`, at most that one. This is answered also
    /// while the engine starts a container.
    pub fn labelled(&mut self, id: Option<&str>, interrupt: &Interrupt) -> Result<Vec<Labelled>> {
        let options = ListContainersOptions {
            all: true,
            filters: id.and_then(|id| filters(&[("id", &[id])])),
            ..Default::default()
        };
        let all = self.ask("", interrupt, async |api| api.containers(options).await)?;
        let all = all.into_iter().filter_map(Labelled::of);
        Ok(all.filter(|one| !one.labels.is_empty()).collect())
    }

    /// Whether this is a Docker that creates a container's process before it connects the networks.
    pub fn creates_before_connecting(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let version = self.ask("", interrupt, async |api| {
            Ok(api.version().await?.version.clone())
        })?;
        let major = version.and_then(|text| text.split('.').next()?.parse::<u32>().ok());
        Ok(major.is_none_or(|major| major >= 28))
    }
}
