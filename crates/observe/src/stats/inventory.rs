//! Combines the list of running containers with two samples of their counters into the rows of
//! `netpipe stats`.
//!
//! A source that no engine lists, such as an LXC container or a plain namespace, still gets a row
//! if it has a name.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::attachments::AttachmentsByTarget;
use super::counter_sources::{ContainerCounterSource, CounterSourcesByContainer};
use super::engines::EngineInventory;
use super::snapshot::{ContainerCounterSample, CounterSnapshot};
use super::{ContainerResourceUsage, ContainerStats, InterfaceStats};
use crate::list::attach_point_name;
use netpipe_containers::ListedContainer;

pub(super) struct ContainerInventory {
    pub listings: Vec<EngineInventory>,
    /// Container names by id.
    names: HashMap<String, String>,
    attachments: AttachmentsByTarget,
    pub sources: CounterSourcesByContainer,
}

impl ContainerInventory {
    pub fn new(
        listings: Vec<EngineInventory>,
        attachments: AttachmentsByTarget,
        sources: CounterSourcesByContainer,
    ) -> Self {
        let names = listings
            .iter()
            .flat_map(|listing| &listing.containers)
            .map(|container| (container.id.clone(), container.name.clone()))
            .collect();
        Self { listings, names, attachments, sources }
    }

    /// Returns the name of the container or namespace whose `ContainerCounterSource::key` is `key`.
    pub fn container_name(&self, key: &str) -> Option<&String> {
        let unlisted_name = || self.sources.get(key)?.target.as_ref();
        self.names.get(key).or_else(unlisted_name)
    }

    pub fn build_container_stats(
        &self,
        before: &CounterSnapshot,
        snapshot: &CounterSnapshot,
        seconds: f64,
    ) -> Vec<ContainerStats> {
        let samples_of = |key: &str| UsageSamplePair {
            now: snapshot.containers.get(key),
            before: before.containers.get(key),
            seconds,
        };

        let mut containers = Vec::new();
        let mut listed_ids = HashSet::new();
        for listing in &self.listings {
            for listed in &listing.containers {
                listed_ids.insert(&listed.id);
                let samples = samples_of(&listed.id);
                let mut container = ContainerStats::from_engine_listing(
                    &listing.engine,
                    listed.clone(),
                    &samples,
                    &self.attachments,
                );
                let source = self.sources.get(&listed.id);
                container.cgroup = source.and_then(|source| source.cgroup.clone());
                containers.push(container);
            }
        }

        let unlisted = self.sources.values().filter(|source| !listed_ids.contains(&source.key));
        containers.extend(unlisted.filter_map(|source| {
            ContainerStats::from_target_unknown_to_engines(
                source,
                &samples_of(&source.key),
                &self.attachments,
            )
        }));
        containers.sort_by(|a, b| a.target.cmp(&b.target));
        containers
    }
}

/// Two samples of one container or namespace. A sample is `None` if the container did not exist at
/// that time.
struct UsageSamplePair<'a> {
    now: Option<&'a ContainerCounterSample>,
    before: Option<&'a ContainerCounterSample>,
    seconds: f64,
}

impl UsageSamplePair<'_> {
    /// Returns whether the earlier counters other than CPU time were carried over from an older
    /// sample, and so give no rate.
    fn is_earlier_sample_carried_over(&self) -> bool {
        self.before.is_some_and(|before| !before.is_detailed)
    }

    /// Returns the container's CPU, memory and disk usage, or `None` if its cgroup was not read.
    fn compute_cpu_memory_disk_usage(&self) -> Option<ContainerResourceUsage> {
        let now = self.now?.usage?;
        let mut before = self.before.and_then(|before| before.usage);
        if let Some(before) = &mut before
            && self.is_earlier_sample_carried_over()
        {
            // The earlier disk counters are too old for a rate, so let the rate be zero.
            before.disk = now.disk;
        }
        Some(ContainerResourceUsage::new(&now, before.as_ref(), self.seconds))
    }

    fn interface_stats(
        &self,
        target: &str,
        attachments: &AttachmentsByTarget,
    ) -> Vec<InterfaceStats> {
        let before = match self.before {
            Some(before) if !self.is_earlier_sample_carried_over() => &before.counters[..],
            _ => &[],
        };
        let now = self.now.map_or(&[][..], |now| &now.counters);

        let interfaces = now.iter().map(|counters| {
            let before = before.iter().find(|before| before.name == counters.name);
            let stats = InterfaceStats::new(counters, before, self.seconds);
            let Some(record) = attachments.find_attachment(target, &counters.name) else {
                return stats;
            };
            InterfaceStats {
                link: Some(attach_point_name(record)),
                vlan: record.vlan.as_ref().map(ToString::to_string),
                network: record.network.as_ref().map(ToString::to_string),
                tenant: record.tenant.as_ref().map(ToString::to_string),
                addresses: record
                    .static_and_leased_addresses()
                    .iter()
                    .map(|address| address.ip())
                    .collect(),
                ..stats
            }
        });
        interfaces.collect()
    }
}

impl ContainerStats {
    fn from_engine_listing(
        engine: &str,
        listed: ListedContainer,
        samples: &UsageSamplePair<'_>,
        attachments: &AttachmentsByTarget,
    ) -> Self {
        let mut labels = BTreeMap::clone(&listed.labels);
        labels.retain(|name, _| !listed.labels.is_annotation(name));
        let engine_networks =
            Vec::from_iter(listed.endpoints.into_iter().map(|endpoint| endpoint.network));
        let mut other_networks = engine_networks.clone();
        other_networks
            .retain(|network| !attachments.is_attached_to_engine_network(&listed.name, network));

        Self {
            other_networks,
            interfaces: samples.interface_stats(&listed.name, attachments),
            ports: attachments.merge_published_ports(&listed.name, listed.ports),
            target: listed.name,
            id: Some(listed.id),
            engine: Some(engine.to_owned()),
            state: listed.state,
            image: listed.image,
            command: listed.command,
            created: listed.created,
            engine_networks,
            labels,
            usage: samples.compute_cpu_memory_disk_usage(),
            cgroup_usage: samples.now.and_then(|now| now.usage),
            cgroup: None,
        }
        .with_inferred_network()
    }

    /// Infers the network of an interface that netpipe did not create. This is possible if the
    /// container has exactly one such interface, and exactly one entry in `other_networks`.
    fn with_inferred_network(mut self) -> Self {
        let mut foreign: Vec<_> =
            self.interfaces.iter_mut().filter(|interface| interface.link.is_none()).collect();
        if let [interface] = &mut foreign[..]
            && let [network] = &self.other_networks[..]
        {
            interface.network = Some(network.clone());
        }
        self
    }

    /// Builds the statistics of a namespace, or of a container that no engine lists. Returns `None`
    /// if no name is known for it.
    fn from_target_unknown_to_engines(
        source: &ContainerCounterSource,
        samples: &UsageSamplePair<'_>,
        attachments: &AttachmentsByTarget,
    ) -> Option<Self> {
        let target = source.target.clone()?;
        Some(Self {
            interfaces: samples.interface_stats(&target, attachments),
            ports: attachments.merge_published_ports(&target, Vec::new()),
            target,
            state: "running".into(),
            usage: samples.compute_cpu_memory_disk_usage(),
            cgroup_usage: samples.now.and_then(|now| now.usage),
            cgroup: source.cgroup.clone(),
            ..Self::default()
        })
    }

    pub(super) fn container_id_starts_with(&self, prefix: &str) -> bool {
        self.id.as_ref().is_some_and(|id| id.starts_with(prefix))
    }
}
