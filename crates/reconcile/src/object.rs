//! The interface of a recorded thing.

use std::path::PathBuf;

use serde_json::Value;

use netpipe_attach::check::DriftChecker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, OvsdbRemote, Target};
use netpipe_sys::netns::Netns;

/// A recorded thing, as it was when its record was read.
///
/// [`ReconciledObject::repair`] and [`ReconciledObject::prune`] take its locks and read the record again, so they never
/// undo what a command has done since.
pub trait ReconciledObject {
    /// Its name in reports, such as `tunnel vx0`.
    fn label(&self) -> String;

    /// Tells it from the others of its kind.
    fn unique_key(&self) -> Vec<u8> {
        self.label().into()
    }

    /// The fields of `check --json` that say which one it is, beside `host`.
    fn json_id_fields(&self) -> Value;

    /// Compares the record with the host. It changes nothing, and waits only for a bridge or tunnel that is changing.
    fn compare_with_host(&self, checker: &mut DriftChecker<'_>) -> Result<ObjectDiff>;

    /// Makes the host match the record.
    fn repair(&self, ctx: &Context, diff: &ObjectDiff) -> Result<()>;

    /// The commands of that repair, as far as they are known beforehand.
    fn dry_run_repair(&self, _ctx: &Context) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Removes it if it is abandoned, and recovers from a command that died. Says what it did.
    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<PruneOutcome>> {
        Ok(None)
    }

    /// Returns when no command works on it.
    fn wait_for_running_commands(&self, _ctx: &Context) -> Result<()> {
        Ok(())
    }

    /// The things whose change may make it differ, or make it repairable.
    fn watch_keys(&self, _ctx: &Context) -> Vec<WatchKey> {
        Vec::new()
    }

    /// Its name, unless that is the name of one of its links or targets.
    fn name(&self) -> Option<String> {
        None
    }

    fn attachment_record(&self) -> Option<&AttachmentRecord> {
        None
    }

    /// The network namespace that it is, whose events have to be asked for.
    fn open_netns(&self, _ctx: &Context) -> Option<Netns> {
        None
    }
}

/// The names by which an administrator may mean an object: its own, and those of its links and targets.
pub fn list_names_referring_to_object(ctx: &Context, object: &dyn ReconciledObject) -> Vec<String> {
    let topics = object.watch_keys(ctx).into_iter();
    let names = topics.filter_map(|topic| match topic {
        WatchKey::Link(name) => Some(name),
        WatchKey::Target(target) => Some(target.to_string()),
        _ => None,
    });
    names.chain(object.name()).collect()
}

/// Something outside the records that objects depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchKey {
    /// The host's link of this name.
    Link(String),
    /// The ports of any bridge, and their VLANs.
    BridgePorts,
    /// The host's addresses, routes, forwarding and tunnel peers.
    Routing,
    /// The same without forwarding, whose settings the kernel reports for every new link.
    Routes,
    Firewall,
    /// nftables in the network namespace with this cookie.
    FirewallOf(u64),
    /// Everything else in the network namespace with this cookie.
    Namespace(u64),
    /// The container with this id.
    Container(String),
    /// The container or namespace that has this name at the moment.
    Target(Target),
    File(PathBuf),
    /// Any file in this directory.
    Directory(PathBuf),
    /// The server of Open vSwitch's database; its bridges and ports count as links.
    Switch(OvsdbRemote),
}

impl WatchKey {
    pub(super) fn for_links<'n>(names: impl IntoIterator<Item = &'n IfName>) -> Vec<Self> {
        let names = names.into_iter();
        names.map(|name| Self::Link(name.to_string())).collect()
    }

    pub(super) fn for_ovsdb(database: OvsdbRemote) -> Vec<Self> {
        match &database {
            OvsdbRemote::Unix(socket) => vec![Self::File(socket.clone()), Self::Switch(database)],
            OvsdbRemote::Tcp(_) => vec![Self::Switch(database)],
        }
    }
}

/// How the host differs from a record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectDiff {
    /// The differences in words.
    pub lines: Vec<String>,
    /// `None` if nothing is to be done. An unfinished record has a remedy, but may have no lines.
    pub remedy: Option<DriftRemedy>,
    /// The link has to be made anew.
    pub rebuild: bool,
    /// The target has started again, which explains all differences.
    pub restarted: bool,
    /// All differences may be on purpose: a CNI plugin after netpipe, such as `sbr`, has made them, or
    /// `dhcp release`.
    pub may_be_meant: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DriftRemedy {
    Repair,
    /// Start the container of this name. Without one, the agent has yet to learn it from Docker.
    Start(Option<String>),
    Prune,
    /// An address has two holders, and only an administrator can say which one gives it up.
    Choose,
    /// A port that every host opens has a holder on this one, which only an administrator can move.
    FreePort,
    /// The comparison failed; the lines say why.
    Unknown,
    /// None: the record cannot be read.
    Unreadable,
}

impl DriftRemedy {
    /// What an administrator does about it.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Repair => "`netpipe check --repair` restores it".into(),
            Self::Start(Some(all)) => format!("start the stopped containers: docker start {all}"),
            Self::Start(None) => "if it lasts a minute: systemctl restart netpipe-agent".into(),
            Self::Prune => {
                "`netpipe gc` removes the records of targets that no longer exist".into()
            }
            Self::Choose => {
                "detach one holder of each address in conflict; if its host is permanently lost, \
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
    pub(super) fn from_lines(lines: Vec<String>) -> Self {
        let remedy = (!lines.is_empty()).then_some(DriftRemedy::Repair);
        Self {
            lines,
            remedy,
            ..Self::default()
        }
    }

    pub(super) fn with_remedy(self, remedy: Option<DriftRemedy>) -> Self {
        let remedy = remedy.or(self.remedy);
        Self { remedy, ..self }
    }
}

/// What pruning did to an object.
#[derive(Debug)]
pub enum PruneOutcome {
    /// An attachment's link and addresses are free, for this reason.
    Released(&'static str),
    Other(String),
}

impl std::fmt::Display for PruneOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Released(why) => write!(f, "released, {why}"),
            Self::Other(what) => f.write_str(what),
        }
    }
}

/// The results of pruning.
#[derive(Debug, Default)]
pub struct PruneReport {
    pub done: Vec<String>,
    pub errors: Vec<Error>,
    /// The attachments that were released. After a dry run their records are still there.
    pub released: Vec<AttachmentId>,
}

impl PruneReport {
    pub(super) fn add_outcome(&mut self, what: String, outcome: Result<bool>) {
        match outcome {
            Ok(true) => self.done.push(what),
            Ok(false) => {}
            Err(error) => self.errors.push(error),
        }
    }
}

/// A record that cannot be read. It stays, with all that it may stand for.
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
        // The message names the record's key.
        let key = self.fields["key"].as_str();
        key.map_or_else(|| self.error.to_string(), Into::into)
            .into()
    }

    fn json_id_fields(&self) -> Value {
        self.fields.clone()
    }

    fn compare_with_host(&self, _checker: &mut DriftChecker<'_>) -> Result<ObjectDiff> {
        let hints = self.error.hints().iter();
        let line = hints.fold(self.error.to_string(), |line, hint| {
            format!("{line}; {hint}")
        });
        Ok(ObjectDiff::from_lines(vec![line]).with_remedy(Some(DriftRemedy::Unreadable)))
    }

    fn repair(&self, _ctx: &Context, _diff: &ObjectDiff) -> Result<()> {
        Err(Error::failed(
            "a record that cannot be read is not repaired",
        ))
    }

    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<PruneOutcome>> {
        Err(self.error)
    }
}

pub(super) type ReconciledObjects = Vec<Box<dyn ReconciledObject>>;

/// The objects of these records, with an [`UnreadableRecord`] for each error.
pub(super) fn box_as_reconciled_objects<T: ReconciledObject + 'static>(
    all: impl IntoIterator<Item = Result<T>>,
) -> ReconciledObjects {
    let object = |one: Result<T>| -> Box<dyn ReconciledObject> {
        match one {
            Ok(object) => Box::new(object),
            Err(error) => Box::new(UnreadableRecord {
                label: "record".into(),
                fields: Value::Null,
                error,
            }),
        }
    };
    all.into_iter().map(object).collect()
}
