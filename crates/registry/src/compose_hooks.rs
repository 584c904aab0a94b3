//! The record of a Compose project's hooks on one host: their requests, and the links and objects that serve them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::keyed_record::{KeyedRecord, decode_and_verify_key};
use crate::record::{AttachmentId, RECORD_VERSION, RecordState};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{ComposeName, IfName, NetworkName, Target, TopologyName, TrafficShape, VlanSet};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectHooksRecord {
    version: u32,
    host: String,
    pub project: ComposeName,
    /// With this field and the next two, earlier releases read the record as a provider's service that uses nothing.
    service: String,
    state: RecordState,
    /// The boot in which hooks last ran.
    pub boot_id: String,
    /// The socket of the project's engine.
    pub engine: String,
    /// The name by which the records of links, networks, bridges and tunnels refer to these hooks.
    pub topology: TopologyName,
    /// In the order in which a new container gets them.
    pub hooks: Vec<RecordedHook>,
    /// The objects that are released when no hook names them any more.
    pub objects: Vec<HookHostObjectId>,
    /// Whether a run is complete, and the removal of whatever no hook requests is not.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub prunes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedHook {
    /// The last run that had this hook.
    pub run: SidecarRun,
    pub request: HookCommand,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub links: Vec<HookedInterface>,
    /// Whether a later run has replaced this hook, or has ended without it.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub expired: bool,
}

/// One start of a sidecar.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarRun {
    /// Orders the runs of a project, whatever happens to the clock.
    pub number: u64,
    pub service: ComposeName,
    pub container: String,
    /// In nanoseconds since 1970.
    pub started: u64,
    /// Compose's hash of the sidecar's definition, which includes its hooks.
    pub config_hash: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookCommand {
    Attach(AttachHook),
    Shape(ShapeHook),
    /// A command that adds objects to the host. The first object is the command's subject.
    Host {
        words: Vec<String>,
        objects: Vec<HookHostObjectId>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachHook {
    pub target: HookTarget,
    /// The link, the addresses and their options, as on the command line.
    pub words: Vec<String>,
    pub exact: bool,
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

/// An interface to which a hook has been applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookedInterface {
    pub target: Target,
    pub ifname: IfName,
    pub container: Option<String>,
    /// Whether the hook must be applied again, because the interface has settings that no hook requests.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub stale: bool,
}

/// Something on the host that a command can add.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HookHostObjectId {
    DirectRoute(IpNetwork),
    Tunnel(IfName),
    Peer {
        tunnel: IfName,
        address: IpAddr,
    },
    Vlans {
        bridge: IfName,
        port: IfName,
        ids: VlanSet,
    },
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
            state: RecordState::Active,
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

impl RecordedHook {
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

    /// The hook's entry for an attachment that it requests. Shaping requests no attachment.
    pub fn find_requested_link(&self, owner: &AttachmentId) -> Option<&HookedInterface> {
        let attaches = !self.expired && self.as_attach().is_some();
        self.links
            .iter()
            .find(|link| attaches && link.matches_attachment(owner))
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

    /// The records of all projects on this host; each unreadable one is an error of its own.
    pub fn list_hooks(&self) -> Result<Vec<Result<ProjectHooksRecord>>> {
        let mut pairs = self
            .kv
            .get_prefix(&keys::one_host_compose_prefix(self.host))?;
        pairs.retain(|pair| keys::parse_compose_hooks(self.host, &pair.key).is_some());
        Ok(pairs.iter().map(decode_and_verify_key).collect())
    }
}
