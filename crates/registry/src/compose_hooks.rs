//! The record of a Compose project's *hooks* on one host: the netpipe commands in the `post_start`
//! list of a helper container, the *sidecar*. Compose executes them at each start of the sidecar, a
//! *run*.
//!
//! The list describes what should exist: a later container gets its link too, and a deleted hook's
//! link is removed. So the record has each hook's command, the latest run that included it, and its
//! interfaces.

use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::keyed_record::{KeyedRecord, decode_and_verify_key};
use crate::record::{AttachmentId, RECORD_VERSION};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{ComposeName, IfName, NetworkName, Target, TopologyName, TrafficShape, VlanSet};

/// The hooks of one Compose project on one host, with the host objects that they use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectHooksRecord {
    version: u32,
    host: String,
    pub project: ComposeName,
    /// `service` and `state` are placeholders, because 0.7.0 also decodes this record as a provider's.
    #[serde(default)]
    service: String,
    #[serde(default)]
    state: String,
    /// The boot in which hooks last ran.
    pub boot_id: String,
    /// The socket of the container engine that runs the project.
    pub engine: String,
    /// The name by which the records of links, networks, bridges and tunnels refer to these hooks.
    pub topology: TopologyName,
    /// The project's hooks, in the order in which they are applied to a new container.
    pub hooks: Vec<RecordedHook>,
    /// The bridges, tunnels and other host objects that the hooks use. Each is released once no
    /// hook names it.
    pub objects: Vec<HookHostObjectId>,
    /// Whether a run has completed, but the objects and links that no hook requests any more have
    /// yet to be removed.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub prunes: bool,
}

/// One hook's command, and the interfaces that it has been applied to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedHook {
    /// The most recent start of the sidecar container in which Compose ran this hook.
    pub run: SidecarRun,
    pub request: HookCommand,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub links: Vec<HookedInterface>,
    /// Whether a later run has replaced this hook, or has ended without it.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub expired: bool,
}

/// One start of the sidecar container whose hooks call netpipe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarRun {
    /// A sequence number that orders the project's runs, regardless of clock changes. It starts at 1,
    /// because 0 marks a hook that [may be left over](RecordedHook::is_unconfirmed_by_later_run).
    pub number: u64,
    pub service: ComposeName,
    pub container: String,
    /// The sidecar's start time, in nanoseconds since 1970.
    pub started: u64,
    /// Compose's hash of the sidecar's definition, which includes its hooks.
    pub config_hash: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookCommand {
    Attach(AttachHook),
    Shape(ShapeHook),
    /// A command that adds objects to the host. The first of `objects` is the command's main
    /// object.
    Host {
        #[serde(rename = "words")]
        args: Vec<String>,
        objects: Vec<HookHostObjectId>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachHook {
    pub target: HookTarget,
    /// The link, the addresses and their options, as on the command line.
    #[serde(rename = "words")]
    pub args: Vec<String>,
    /// Whether the command has `--exact`, which removes the settings that it omits.
    pub exact: bool,
    /// Whether the command has `--no-service`, which removes the link from its services.
    pub no_service: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShapeHook {
    pub target: HookTarget,
    pub ifname: Option<IfName>,
    pub shape: Option<TrafficShape>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookTarget {
    /// All containers of a service of the project.
    Service(ComposeName),
    Single(Target),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookedInterface {
    pub target: Target,
    pub ifname: IfName,
    pub container: Option<String>,
    /// Whether the hook must be applied to the interface again, for example because the interface
    /// has settings that no hook requests.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub stale: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookHostObjectId {
    /// The route to another host's containers in this subnet.
    DirectRoute(IpNetwork),
    Tunnel(IfName),
    /// One remote host of a tunnel.
    Peer {
        tunnel: IfName,
        address: IpAddr,
    },
    /// VLANs of a bridge port.
    Vlans {
        bridge: IfName,
        port: IfName,
        ids: VlanSet,
    },
    /// A NIC that is a port of a bridge.
    Port {
        bridge: IfName,
        nic: IfName,
    },
    Network(NetworkName),
    Bridge(IfName),
}

impl ProjectHooksRecord {
    pub fn new(host: &str, project: ComposeName, engine: String, topology: TopologyName) -> Self {
        Self {
            version: RECORD_VERSION,
            host: host.to_owned(),
            project,
            service: keys::COMPOSE_HOOKS_KEY_PART.to_owned(),
            state: "active".to_owned(),
            boot_id: String::new(),
            engine,
            topology,
            hooks: Vec::new(),
            objects: Vec::new(),
            prunes: false,
        }
    }
}

impl KeyedRecord for ProjectHooksRecord {
    fn key(&self) -> Vec<u8> {
        keys::compose_hooks_key(&self.host, &self.project)
    }
}

impl fmt::Display for HookHostObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DirectRoute(subnet) => write!(f, "direct route {subnet}"),
            Self::Tunnel(name) => write!(f, "tunnel {name}"),
            Self::Peer { tunnel, address } => write!(f, "peer {address} of {tunnel}"),
            Self::Vlans { port, ids, .. } => write!(f, "VLANs {ids} of {port}"),
            Self::Port { bridge, nic } => write!(f, "port {nic} of {bridge}"),
            Self::Network(name) => write!(f, "network {name}"),
            Self::Bridge(name) => write!(f, "bridge {name}"),
        }
    }
}

impl RecordedHook {
    /// Returns whether a later run has ended without this hook, but may have been interrupted. Such a
    /// hook stays in effect.
    pub fn is_unconfirmed_by_later_run(&self) -> bool {
        self.run.number == 0 && !self.expired
    }

    pub fn mark_unconfirmed_by_later_run(&mut self) {
        self.run.number = 0;
    }

    pub fn target(&self) -> Option<&HookTarget> {
        match &self.request {
            HookCommand::Attach(AttachHook { target, .. })
            | HookCommand::Shape(ShapeHook { target, .. }) => Some(target),
            HookCommand::Host { .. } => None,
        }
    }

    pub fn as_attach(&self) -> Option<&AttachHook> {
        match &self.request {
            HookCommand::Attach(hook) => Some(hook),
            _ => None,
        }
    }

    pub fn objects(&self) -> &[HookHostObjectId] {
        match &self.request {
            HookCommand::Host { objects, .. } => objects,
            _ => &[],
        }
    }

    pub fn has_link(&self, owner: &AttachmentId) -> bool {
        self.links.iter().any(|link| link.matches_attachment(owner))
    }

    /// Returns the hook's entry for the attachment `owner`, if the hook requests that attachment.
    /// Expired hooks and `shape` hooks request no attachments.
    pub fn find_interface_requested_by_hook(
        &self,
        owner: &AttachmentId,
    ) -> Option<&HookedInterface> {
        if self.expired || self.as_attach().is_none() {
            return None;
        }
        self.links.iter().find(|link| link.matches_attachment(owner))
    }
}

impl HookedInterface {
    pub fn matches_attachment(&self, owner: &AttachmentId) -> bool {
        self.target == owner.target && self.ifname == owner.ifname
    }
}

impl Registry<'_> {
    pub fn find_hooks(&self, project: &ComposeName) -> Result<Option<ProjectHooksRecord>> {
        self.get_record(&keys::compose_hooks_key(self.host, project))
    }

    /// Returns the hook records of all projects on this host, with a separate error for each
    /// unreadable record.
    pub fn list_hooks(&self) -> Result<Vec<Result<ProjectHooksRecord>>> {
        let mut pairs = self.kv.get_prefix(&keys::one_host_compose_prefix(self.host))?;
        pairs.retain(|pair| {
            keys::parse_project_from_compose_hooks_key(self.host, &pair.key).is_some()
        });
        Ok(pairs.iter().map(decode_and_verify_key).collect())
    }
}
