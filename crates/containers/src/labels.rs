//! The labels by which containers give their access lists, services and ports, as an engine's API reports them.

use std::collections::{BTreeMap, HashMap};

use bollard::models::ContainerInspectResponse;

use crate::api::ContainerRow;
use crate::connected::has_link;
use crate::docker::{Engine, own_name};
use netpipe_base::Result;
use netpipe_spec::ContainerLabels;
use netpipe_spec::labels::{
    ONE_OFF, PUBLISH, is_list, is_offer, names_service, set_aside, unknown,
};
use netpipe_sys::signal::Interrupt;

/// A container's labels and annotations that give access lists, services or ports, or were meant to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkLabels {
    /// Labels, which the engine has merged with those of the image.
    merged: BTreeMap<String, String>,
    /// Annotations, and labels that are known not to come from the image.
    own: BTreeMap<String, String>,
    image: String,
}

type Given<'g> = Option<&'g HashMap<String, String>>;

/// A container of `docker compose run` has the lists of its Compose service, and not its services and ports.
fn of_links<'a>(
    all: impl Iterator<Item = (&'a String, &'a String)> + Clone,
) -> BTreeMap<String, String> {
    let is_one_off = (all.clone()).any(|(name, value)| name == ONE_OFF && value == "True");
    let offers = |name: &str, value: &str| name == PUBLISH || names_service(name, value);
    let meant = all.filter(|(name, value)| is_list(name) || !is_one_off && offers(name, value));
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

    /// For labels from which the image's have been removed already.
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
        self.names().any(|name| is_offer(name))
    }

    /// The names of all labels, including the image's.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.merged.keys().chain(self.own.keys())
    }

    /// Parses the labels that take effect. The engine is asked only if some may be the image's.
    pub fn parse(
        &self,
        engine: impl FnOnce() -> Result<Engine>,
        interrupt: &Interrupt,
    ) -> Result<ContainerLabels> {
        Ok(ContainerLabels::parse(
            &self.without_images(engine, interrupt)?,
        ))
    }

    /// The labels that take effect. An image's lists only narrow, and its other labels are left out.
    pub fn without_images(
        &self,
        engine: impl FnOnce() -> Result<Engine>,
        interrupt: &Interrupt,
    ) -> Result<BTreeMap<String, String>> {
        let mut all = self.merged.clone();
        // A container of Podman's `--rootfs` has no image.
        if !all.is_empty() && !self.image.is_empty() {
            let of_image = engine()?
                .image_labels(&self.image, interrupt)?
                .unwrap_or_default();
            set_aside(&mut all, |name, value| {
                of_image.get(name).is_some_and(|it| it == value)
            });
        }
        all.extend(self.own.clone());
        Ok(all)
    }
}

/// A container that has [`LinkLabels`], or unknown labels.
#[derive(Debug, Default)]
pub struct Labelled {
    pub id: String,
    pub name: String,
    pub is_running: bool,
    pub labels: LinkLabels,
    /// The names of its other labels that start like netpipe's, and are unknown.
    pub unknown: Vec<String>,
    /// Such as `host` or `container:ID`.
    pub network_mode: String,
    /// The names of its networks, each with the engine's id of the link.
    pub networks: BTreeMap<String, String>,
}

impl Labelled {
    fn of(row: ContainerRow) -> Option<Self> {
        let found = row.summary;
        let options = found.host_config.unwrap_or_default();
        let (labels, annotations) = (found.labels.as_ref(), options.annotations.as_ref());
        let names = labels
            .into_iter()
            .chain(annotations)
            .flat_map(HashMap::keys);
        let unknown = names.filter(|name| unknown(name).is_some() && !is_list(name));
        let unknown = unknown.cloned().collect();
        let labels = LinkLabels::new(labels, annotations, found.image_id.as_deref());
        let networks = found.network_settings.and_then(|all| all.networks);
        let networks = networks.into_iter().flatten();
        let networks = networks.filter(|(name, _)| has_link(name));
        let networks = networks.map(|(name, link)| (name, link.endpoint_id.unwrap_or_default()));
        Some(Self {
            id: found.id?,
            name: own_name(&found.names?)?,
            is_running: row.state == "running",
            labels,
            unknown,
            network_mode: options.network_mode.unwrap_or_default(),
            networks: networks.collect(),
        })
    }
}

impl Engine {
    /// The containers that have labels for their links; with `id`, at most that one. This is answered also
    /// while the engine starts a container.
    pub fn labelled(&mut self, id: Option<&str>, interrupt: &Interrupt) -> Result<Vec<Labelled>> {
        let by_id = id.is_some().then_some(("id", id.as_slice()));
        let all = self.ask("", interrupt, async |api| {
            api.containers(by_id.as_slice()).await
        })?;
        let all = all.into_iter().filter_map(Labelled::of);
        Ok(all
            .filter(|one| !one.labels.is_empty() || !one.unknown.is_empty())
            .collect())
    }

    /// Whether this is a Docker that creates a container's process before it connects the networks.
    pub fn creates_before_connecting(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let major = self.ask("", interrupt, async |api| api.major_version().await)?;
        Ok(major.is_none_or(|major| major >= 28))
    }
}
