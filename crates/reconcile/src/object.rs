//! The interface of a recorded thing.

use std::path::PathBuf;

use serde_json::Value;

use netpipe_attach::check::Checker;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::{IfName, OvsdbRemote, Target};
use netpipe_sys::netns::Netns;

/// A recorded thing, as it was when its record was read.
///
/// [`Object::repair`] and [`Object::prune`] take its locks and read the record again, so they never
/// undo what a command has done since.
pub trait Object {
    /// Its name in reports, such as `tunnel vx0`.
    fn label(&self) -> String;

    /// Tells it from the others of its kind.
    fn key(&self) -> Vec<u8> {
        self.label().into()
    }

    /// The fields of `check --json` that say which one it is, beside `host`.
    fn fields(&self) -> Value;

    /// Compares the record with the host. It changes nothing, and waits only for a bridge or tunnel that is changing.
    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff>;

    /// Makes the host match the record.
    fn repair(&self, ctx: &Context, diff: &Diff) -> Result<()>;

    /// The commands of that repair, as far as they are known beforehand.
    fn preview(&self, _ctx: &Context) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Removes it if it is abandoned, and recovers from a command that died. Says what it did.
    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<Removal>> {
        Ok(None)
    }

    /// Returns when no command works on it.
    fn await_commands(&self, _ctx: &Context) -> Result<()> {
        Ok(())
    }

    /// The things whose change may make it differ, or make it repairable.
    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        Vec::new()
    }

    /// Its name, unless that is the name of one of its links or targets.
    fn name(&self) -> Option<String> {
        None
    }

    fn attachment(&self) -> Option<&AttachmentRecord> {
        None
    }

    /// The network namespace that it is, whose events have to be asked for.
    fn namespace(&self, _ctx: &Context) -> Option<Netns> {
        None
    }
}

/// The names by which an administrator may mean an object: its own, and those of its links and targets.
pub fn names(ctx: &Context, object: &dyn Object) -> Vec<String> {
    let topics = object.topics(ctx).into_iter();
    let names = topics.filter_map(|topic| match topic {
        Topic::Link(name) => Some(name),
        Topic::Target(target) => Some(target.to_string()),
        _ => None,
    });
    names.chain(object.name()).collect()
}

/// Something outside the records that objects depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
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

impl Topic {
    pub(super) fn links<'n>(names: impl IntoIterator<Item = &'n IfName>) -> Vec<Self> {
        let names = names.into_iter();
        names.map(|name| Self::Link(name.to_string())).collect()
    }

    pub(super) fn switch(database: OvsdbRemote) -> Vec<Self> {
        match &database {
            OvsdbRemote::Unix(socket) => vec![Self::File(socket.clone()), Self::Switch(database)],
            OvsdbRemote::Tcp(_) => vec![Self::Switch(database)],
        }
    }
}

/// How the host differs from a record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diff {
    /// The differences in words.
    pub lines: Vec<String>,
    /// `None` if nothing is to be done. An unfinished record has a remedy, but may have no lines.
    pub remedy: Option<Remedy>,
    /// The link has to be made anew.
    pub rebuild: bool,
    /// The target has started again, which explains all differences.
    pub restarted: bool,
    /// All differences may be on purpose: a CNI plugin after netpipe, such as `sbr`, has made them, or
    /// `dhcp release`.
    pub may_be_meant: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remedy {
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

impl Remedy {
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

impl Diff {
    pub(super) fn of(lines: Vec<String>) -> Self {
        let remedy = (!lines.is_empty()).then_some(Remedy::Repair);
        Self {
            lines,
            remedy,
            ..Self::default()
        }
    }

    pub(super) fn with(self, remedy: Option<Remedy>) -> Self {
        let remedy = remedy.or(self.remedy);
        Self { remedy, ..self }
    }
}

/// What pruning did to an object.
#[derive(Debug)]
pub enum Removal {
    /// An attachment's link and addresses are free, for this reason.
    Released(&'static str),
    Other(String),
}

impl std::fmt::Display for Removal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Released(why) => write!(f, "released, {why}"),
            Self::Other(what) => f.write_str(what),
        }
    }
}

/// The results of pruning.
#[derive(Debug, Default)]
pub struct Pruned {
    pub done: Vec<String>,
    pub errors: Vec<Error>,
    /// The attachments that were released. After a dry run their records are still there.
    pub released: Vec<Owner>,
}

impl Pruned {
    pub(super) fn note(&mut self, what: String, outcome: Result<bool>) {
        match outcome {
            Ok(true) => self.done.push(what),
            Ok(false) => {}
            Err(error) => self.errors.push(error),
        }
    }
}

/// A record that cannot be read. It stays, with all that it may stand for.
pub(super) struct Unreadable {
    pub label: String,
    pub fields: Value,
    pub error: Error,
}

impl Object for Unreadable {
    fn label(&self) -> String {
        self.label.clone()
    }

    fn key(&self) -> Vec<u8> {
        // The message names the record's key.
        let key = self.fields["key"].as_str();
        key.map_or_else(|| self.error.to_string(), Into::into)
            .into()
    }

    fn fields(&self) -> Value {
        self.fields.clone()
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        let hints = self.error.hints().iter();
        let line = hints.fold(self.error.to_string(), |line, hint| {
            format!("{line}; {hint}")
        });
        Ok(Diff::of(vec![line]).with(Some(Remedy::Unreadable)))
    }

    fn repair(&self, _ctx: &Context, _diff: &Diff) -> Result<()> {
        Err(Error::failed(
            "a record that cannot be read is not repaired",
        ))
    }

    fn prune(self: Box<Self>, _ctx: &Context) -> Result<Option<Removal>> {
        Err(self.error)
    }
}

pub(super) type Objects = Vec<Box<dyn Object>>;

/// The objects of these records, with an [`Unreadable`] for each error.
pub(super) fn objects<T: Object + 'static>(all: impl IntoIterator<Item = Result<T>>) -> Objects {
    let object = |one: Result<T>| -> Box<dyn Object> {
        match one {
            Ok(object) => Box::new(object),
            Err(error) => Box::new(Unreadable {
                label: "record".into(),
                fields: Value::Null,
                error,
            }),
        }
    };
    all.into_iter().map(object).collect()
}
