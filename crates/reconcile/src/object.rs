//! The `ReconciledObject` trait, through which `netpipe check`, `netpipe gc` and the agent handle
//! every kind of recorded object alike.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result, command, split_words};
use netpipe_context::Context;
use netpipe_host::ownership::{self, UnavailableForeignLink};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{EngineProgram, IfName, OvsdbRemote, Target};
use netpipe_sys::netns::Netns;

/// A recorded object, such as an attachment or a tunnel, as it was when its record was read.
///
/// [`ReconciledObject::repair`] and [`ReconciledObject::prune`] take the object's locks and read
/// the record again, so they never undo what a command has done since.
pub trait ReconciledObject {
    /// Returns the object's name in reports, such as `tunnel vx0`.
    fn label(&self) -> String;

    /// Returns a key that distinguishes this object from others of its kind.
    fn unique_key(&self) -> Vec<u8> {
        self.label().into()
    }

    /// Returns the fields that identify the object in `check --json`, in addition to `host`.
    fn json_id_fields(&self) -> Value;

    /// Compares the record with the host. Changes nothing, and waits only for a bridge or tunnel
    /// that is being changed.
    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff>;

    fn repair(&self, ctx: &Context, diff: &ObjectDiff) -> Result<()>;

    /// Lists netpipe's links that should be ports of the object's bridge `bridge`.
    fn list_ports_in_bridge(&self, _ctx: &Context, _bridge: &IfName) -> Vec<IfName> {
        Vec::new()
    }

    /// Returns the shell commands that a repair would run, as far as they are known in advance.
    fn dry_run_repair(&self, _ctx: &Context) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Removes the object if it is abandoned, and recovers from a killed command. Returns what was
    /// done, if anything.
    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<PruneOutcome>> {
        Ok(None)
    }

    /// Waits until no command is working on the object.
    fn wait_for_running_commands(&self, _ctx: &Context) -> Result<()> {
        Ok(())
    }

    /// Returns the things whose change may make the object drift from its record, or make it
    /// repairable.
    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        Vec::new()
    }

    /// Returns how soon to compare again, if the object waits for something that sends no event.
    fn recheck_delay(&self, _ctx: &Context) -> Option<Duration> {
        None
    }

    /// Returns the object's own name, or `None` if it is only known by the name of one of its links
    /// or targets.
    fn name(&self) -> Option<String> {
        None
    }

    fn attachment_record(&self) -> Option<&AttachmentRecord> {
        None
    }

    /// Opens the object's own network namespace, if it has one, so that the caller can subscribe to
    /// its events.
    fn open_netns(&self, _ctx: &Context) -> Option<Netns> {
        None
    }
}

/// Keeps an object from sending to the host itself while it waits for its bridge.
pub fn set_ports_down_while_bridge_is_missing(
    ctx: &Context,
    object: &dyn ReconciledObject,
    diff: &ObjectDiff,
) -> Result<()> {
    let Some(DriftRemedy::Wait(UnavailableForeignLink::Missing(bridge))) = &diff.remedy else {
        return Ok(());
    };
    ownership::set_ports_of_vanished_bridge_down(
        ctx,
        bridge,
        &object.list_ports_in_bridge(ctx, bridge),
    )
}

/// Lists the names by which an administrator may refer to an object: its own, and those of its
/// links and targets.
pub fn list_names_referring_to_object(ctx: &Context, object: &dyn ReconciledObject) -> Vec<String> {
    object
        .watch_keys(ctx)
        .into_iter()
        .filter_map(|key| match key {
            WatchKey::Link(name) => Some(name),
            WatchKey::Target(target) => Some(target.to_string()),
            _ => None,
        })
        .chain(object.name())
        .collect()
}

/// Something outside the records that objects depend on, and whose changes can be watched.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchKey {
    Link(String),
    /// A deleted address or a changed qdisc of the host link with this name.
    LinkSettings(String),
    /// The ports of any bridge, and their VLANs.
    BridgePorts,
    /// The host's VLAN interfaces, and the VLANs of bridges' own interfaces.
    VlanLinks,
    /// The host's addresses, routes, forwarding sysctls and tunnel peers.
    Routing,
    /// The host's addresses, routes and tunnel peers. Unlike `Routing`, this omits the forwarding
    /// sysctls, which the kernel reports for every new link.
    Routes,
    Firewall,
    /// The nftables rules in the network namespace with this cookie.
    FirewallOf(u64),
    /// Everything except nftables in the network namespace with this cookie.
    Namespace(u64),
    Container(String),
    /// The container or namespace that currently has this name.
    Target(Target),
    File(PathBuf),
    /// Any file in this directory.
    Directory(PathBuf),
    /// The Open vSwitch database server. Its bridges and ports are watched as links.
    Switch(OvsdbRemote),
}

impl WatchKey {
    pub(super) fn for_links<'n>(names: impl IntoIterator<Item = &'n IfName>) -> Vec<Self> {
        names.into_iter().map(|name| Self::Link(name.to_string())).collect()
    }

    pub(super) fn for_ovsdb(database: OvsdbRemote) -> Vec<Self> {
        match &database {
            OvsdbRemote::Unix(socket) => vec![Self::File(socket.clone()), Self::Switch(database)],
            OvsdbRemote::Tcp(_) => vec![Self::Switch(database)],
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectDiff {
    /// One sentence for each difference.
    pub lines: Vec<String>,
    /// The action that fixes the differences; `None` if nothing needs doing. The record of an
    /// unfinished command has a remedy, even if `lines` is empty.
    pub remedy: Option<DriftRemedy>,
    /// Whether the link has to be recreated.
    pub rebuild: bool,
    /// Whether the target has restarted, which explains all differences.
    pub restarted: bool,
    /// Whether all differences may be intentional: made by a CNI plugin that runs after netpipe,
    /// such as `sbr`, or by `dhcp release`.
    pub may_be_intentional: bool,
    /// Whether a repair can be complete only once the host has one of its addresses.
    pub awaits_address: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DriftRemedy {
    Repair,
    /// Start the container with this name. `None` if the agent has yet to learn the name from
    /// Docker.
    Start(EngineProgram, Option<String>),
    Prune,
    /// Only the owner of a foreign link can bring it back.
    Wait(UnavailableForeignLink),
    /// An address has two owners, and only an administrator can decide which one gives it up.
    ChooseAddressOwner,
    /// A port that every host opens is already in use on this host, and only an administrator can
    /// free it.
    FreePort,
    /// The state of an attachment's target cannot be read. The diff's lines give the reason.
    Unknown,
    /// There is no remedy, because the record cannot be read.
    Unreadable,
}

impl DriftRemedy {
    /// Returns a hint that tells an administrator how to apply this remedy.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Repair => "`netpipe check --repair` restores it".into(),
            Self::Start(program, Some(containers)) => {
                let start = command!(program, "start", ..split_words(containers));
                format!("start the stopped containers: {start}")
            }
            Self::Start(_, None) => "if it lasts a minute: systemctl restart netpipe-agent".into(),
            Self::Prune => {
                "`netpipe gc` removes the records of targets that no longer exist".into()
            }
            Self::Wait(awaited) => awaited.hint(),
            Self::ChooseAddressOwner => {
                "detach one owner of each conflicting address; if its host is permanently lost, \
                 run: netpipe host del HOST"
                    .into()
            }
            Self::FreePort => "free the port, or publish the service on another port".into(),
            Self::Unreadable => "a record that cannot be read is not repaired".into(),
            Self::Unknown => return None,
        })
    }
}

impl ObjectDiff {
    /// Drops repeated lines. Tables of one name in several nftables families have the same line.
    pub(super) fn from_lines(mut lines: Vec<String>) -> Self {
        let mut seen = std::collections::BTreeSet::new();
        lines.retain(|line| seen.insert(line.clone()));

        let remedy = (!lines.is_empty()).then_some(DriftRemedy::Repair);
        Self { lines, remedy, ..Self::default() }
    }

    pub(super) fn from_awaited_link(awaited: UnavailableForeignLink) -> Self {
        Self::from_lines(vec![awaited.to_string()]).with_remedy(Some(DriftRemedy::Wait(awaited)))
    }

    /// Replaces the remedy, unless `remedy` is `None`.
    pub(super) fn with_remedy(self, remedy: Option<DriftRemedy>) -> Self {
        let remedy = remedy.or(self.remedy);
        Self { remedy, ..self }
    }
}

/// What pruning did to an object.
#[derive(Debug)]
pub enum PruneOutcome {
    /// An attachment's link and addresses were released, for the given reason.
    Released(&'static str),
    Other(String),
}

impl std::fmt::Display for PruneOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Released(reason) => write!(f, "released, {reason}"),
            Self::Other(description) => f.write_str(description),
        }
    }
}

#[derive(Debug, Default)]
pub struct PruneReport {
    /// A description of each thing that was done.
    pub actions: Vec<String>,
    pub errors: Vec<Error>,
    /// The attachments that were released. After a dry run their records still exist.
    pub released: Vec<AttachmentId>,
}

impl PruneReport {
    /// Records `description` if `outcome` is `Ok(true)`, which means that the action was taken, or
    /// else any error.
    pub(super) fn record_prune_action_or_error(
        &mut self,
        description: String,
        outcome: Result<bool>,
    ) {
        match outcome {
            Ok(true) => self.actions.push(description),
            Ok(false) => {}
            Err(error) => self.errors.push(error),
        }
    }
}

/// A record that cannot be read. It is kept, and so is everything that it may describe.
pub(super) struct UnreadableRecord {
    pub label: String,
    pub fields: Value,
    pub error: Error,
}

impl ReconciledObject for UnreadableRecord {
    fn label(&self) -> String {
        self.label.clone()
    }

    fn unique_key(&self) -> Vec<u8> {
        // Without a `key` field, use the error message, which names the record's key.
        let key = self.fields["key"].as_str();
        key.map_or_else(|| self.error.to_string(), Into::into).into()
    }

    fn json_id_fields(&self) -> Value {
        self.fields.clone()
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let mut line = self.error.to_string();
        for hint in self.error.hints() {
            line = format!("{line}; {hint}");
        }
        Ok(ObjectDiff::from_lines(vec![line]).with_remedy(Some(DriftRemedy::Unreadable)))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed("a record that cannot be read is not repaired"))
    }

    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<PruneOutcome>> {
        Err(self.error)
    }
}

pub(super) type ReconciledObjects = Vec<Box<dyn ReconciledObject>>;

pub(super) fn box_as_reconciled_objects<T: ReconciledObject + 'static>(
    records: impl IntoIterator<Item = Result<T>>,
) -> ReconciledObjects {
    let to_object = |record: Result<T>| -> Box<dyn ReconciledObject> {
        match record {
            Ok(object) => Box::new(object),
            Err(error) => {
                Box::new(UnreadableRecord { label: "record".into(), fields: Value::Null, error })
            }
        }
    };
    records.into_iter().map(to_object).collect()
}
