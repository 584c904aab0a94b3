//! Collects all load-balanced services with their backends, and decides which backends get new
//! connections.
//!
//! A service's record does not list its backends. Each attachment names its services instead, so
//! the catalog goes through all attachment records.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{FabricPortsRecord, FabricServicePortRange, HostDrainRecord, ServiceId, ServiceRecord};
use crate::keys;
use crate::lifecycle::LifecyclePhase;
use crate::query::AttachmentFilter;
use crate::record::{AttachmentRecord, decode};
use netpipe_base::Result;
use netpipe_spec::BackendHealth;
use netpipe_store::Kv;

/// Whether a backend gets new connections from this host (`Healthy`), or else the reason why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    Healthy,
    Starting,
    Unhealthy,
    Paused,
    Stopping,
    Stopped,
    /// The backend is healthy, but its host is drained: the host takes no new connections.
    Drained,
    /// This host cannot reach the backend's host.
    Unreachable,
}

impl BackendState {
    /// Returns the state of a backend, given whether its host is drained or unreachable. Returns
    /// `None` if the attachment is not a backend.
    pub fn from_attachment(
        record: &AttachmentRecord,
        is_drained: bool,
        is_unreachable: bool,
    ) -> Option<Self> {
        // The arms are in order of precedence.
        Some(match (record.backend.as_ref()?.health, record.phase()) {
            _ if is_unreachable => Self::Unreachable,
            (BackendHealth::Stopped, _) => Self::Stopped,
            (BackendHealth::Stopping, _) | (_, LifecyclePhase::Leaving) => Self::Stopping,
            (BackendHealth::Paused, _) => Self::Paused,
            (BackendHealth::Unhealthy, _) => Self::Unhealthy,
            (BackendHealth::Starting, _)
            | (
                _,
                LifecyclePhase::Pending | LifecyclePhase::Restoring | LifecyclePhase::Replacing,
            ) => Self::Starting,
            _ if is_drained => Self::Drained,
            (
                BackendHealth::Healthy,
                LifecyclePhase::Active | LifecyclePhase::Extending | LifecyclePhase::Updating,
            ) => Self::Healthy,
        })
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Starting => "starting",
            Self::Unhealthy => "unhealthy",
            Self::Paused => "paused",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Drained => "drained",
            Self::Unreachable => "unreachable",
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct ServiceCatalogEntry {
    /// The service's record. `None` if the store has lost the record and no backend's host has
    /// republished it yet.
    pub record: Option<ServiceRecord>,
    pub backends: Vec<AttachmentRecord>,
}

/// Everything that a store holds about services. Building the catalog reads every attachment
/// record, so a container's start normally avoids it. It may be needed if the container reuses an
/// address that another host has just released.
#[derive(Debug, Clone, Default)]
pub struct ServiceCatalog {
    pub services: BTreeMap<ServiceId, ServiceCatalogEntry>,
    pub ports: Vec<FabricServicePortRange>,
    pub drained: BTreeMap<String, HostDrainRecord>,
}

impl ServiceCatalog {
    /// Reads the catalog. For a store without services, fabric ports or drains, this takes only one
    /// small read.
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let mut pairs = kv.get_prefix(&keys::services_ports_and_drains_prefix())?;
        if !pairs.is_empty() {
            pairs.extend(kv.get_prefix(&keys::all_attachments_prefix())?);
        }
        Ok(Self::from_key_values(pairs.iter().map(|pair| (&pair.key[..], &pair.value))))
    }

    /// Builds the catalog from the pairs under [`keys::services_ports_and_drains_prefix`] and
    /// [`keys::all_attachments_prefix`]. Unreadable records are skipped.
    pub fn from_key_values<'k>(pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>) -> Self {
        let mut catalog = Self::default();
        let attachments_prefix = keys::all_attachments_prefix();

        for (key, value) in pairs {
            let value = value.as_ref();
            if key.starts_with(&attachments_prefix) {
                catalog.add_backend(key, value);
            } else if let Some(name) = keys::parse_tenant_and_service_name(key) {
                if let Ok(record) = decode(key, value) {
                    catalog.services.entry(name).or_default().record = Some(record);
                }
            } else if let Some(host) = keys::parse_drained_host(key) {
                if let Ok(drain) = decode(key, value) {
                    catalog.drained.insert(host, drain);
                }
            } else if key == keys::fabric_ports_key() {
                catalog.ports = decode::<FabricPortsRecord>(key, value).unwrap_or_default().ports;
            }
        }
        catalog
    }

    fn add_backend(&mut self, key: &[u8], value: &[u8]) {
        let Some(record) = AttachmentRecord::decode_if_backend(key, value) else {
            return;
        };
        for id in record.service_ids() {
            let entry = self.services.entry(id).or_default();
            entry.backends.push(record.clone());
        }
    }

    /// Returns the state of a backend, as seen by a host that cannot reach the `unreachable` hosts.
    pub fn backend_state(
        &self,
        backend: &AttachmentRecord,
        unreachable: &BTreeSet<String>,
    ) -> BackendState {
        let host = &backend.owner.host;
        let is_drained = self.drained.contains_key(host);
        BackendState::from_attachment(backend, is_drained, unreachable.contains(host))
            .unwrap_or(BackendState::Stopped)
    }
}

impl AttachmentRecord {
    /// Decodes an attachment's record if the attachment is a backend. Other attachments are not
    /// decoded.
    pub fn decode_if_backend(key: &[u8], value: &[u8]) -> Option<Self> {
        let record = AttachmentFilter::Services.decode_if_matches(key, value);
        record.filter(|record| record.backend.is_some())
    }

    /// Returns whether the record allows the backend to get new connections. Its host may still be
    /// drained or unreachable.
    pub fn is_healthy_backend(&self) -> bool {
        let is_drained = false;
        let is_unreachable = false;
        let state = BackendState::from_attachment(self, is_drained, is_unreachable);
        state == Some(BackendState::Healthy)
    }
}
