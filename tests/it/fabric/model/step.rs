//! The steps of a run, and the text in which a failure prints them and a replay reads them.

use std::fmt;
use std::str::FromStr;

use nix::sys::signal::Signal;

/// A run: `members 4: join 2; add-network 1 a1; attach 2 1 a1 auto @point 3; heal`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelPlan {
    pub store: ModelStoreKind,
    /// The number of machines. The first has begun the fabric, and the others are in none.
    pub hosts: usize,
    pub steps: Vec<ModelStep>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelStoreKind {
    Members,
    Etcd,
}

/// A step that is invalid at its turn is skipped, so shrinking can drop any step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelStep {
    pub action: ModelAction,
    pub kill: Option<KillTrigger>,
}

/// A container's name is `c` and this number.
pub type ContainerNumber = u8;

/// The first field is a host's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelAction {
    AddNetwork(usize, ModelNetwork),
    DelNetwork(usize, ModelNetwork),
    DelTenant(usize, char),
    /// The last field is the address's last byte, or `None` for `auto`.
    Attach(usize, ContainerNumber, ModelNetwork, Option<u8>),
    Detach(ContainerNumber),
    /// The container ends, and starts on that host with the same name and address.
    Move(usize, ContainerNumber),
    On(HostAction, usize),
    /// Signals one process, and waits until it has exited. That must disturb nothing, so it needs
    /// no healing.
    Strike(usize, Signal, SignalTarget),
    StopEtcd,
    /// Ends all faults, and waits until the fabric is healthy.
    Heal,
}

/// Commands and then faults that take only a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostAction {
    Join,
    Leave,
    /// A manager runs `host del` for this host.
    Remove,
    /// Like `Remove`, with `--force`.
    Expel,
    RotateCa,
    /// Another member runs `host drain` for this host.
    Drain,
    UndoDrain,
    Backup,
    /// The voters, or etcd, lose the store's data. The last backup is restored on this host, which is a new machine
    /// if it is outside the fabric.
    Restore,
    /// Like `Restore`, but the other voters are destroyed, and then removed.
    Rebuild,
    /// The other voters lose power and are removed, after `init --recover` on this one.
    Recover,
    /// Compares `fabric status` with the packets, also during faults.
    Status,
    /// All of netpipe's processes die. The kernel's state stays.
    Crash,
    /// The agent gets SIGSTOP.
    Freeze,
    PowerOff,
    /// Ends a crash, a freeze or a power cut.
    Boot,
    CutStore,
    CutTunnel,
    FillDisk,
    /// Takes an image of the running host's disk.
    Image,
    /// The host boots from that image.
    Revert,
    Readdress,
    /// A part of `Restore`: the machine boots without the store's data. Host 0 is etcd.
    LoseStore,
    /// A part of `Rebuild`: the machine loses its power, its disk and its containers.
    Destroy,
}

pub const HOST_ACTION_NAMES: [(HostAction, &str); 24] = [
    (HostAction::Join, "join"),
    (HostAction::Leave, "leave"),
    (HostAction::Remove, "remove"),
    (HostAction::Expel, "expel"),
    (HostAction::RotateCa, "rotate-ca"),
    (HostAction::Drain, "drain"),
    (HostAction::UndoDrain, "undo-drain"),
    (HostAction::Backup, "backup"),
    (HostAction::Restore, "restore"),
    (HostAction::Rebuild, "rebuild"),
    (HostAction::Recover, "recover"),
    (HostAction::Status, "status"),
    (HostAction::Crash, "crash"),
    (HostAction::Freeze, "freeze"),
    (HostAction::PowerOff, "power-off"),
    (HostAction::Boot, "boot"),
    (HostAction::CutStore, "cut-store"),
    (HostAction::CutTunnel, "cut-tunnel"),
    (HostAction::FillDisk, "fill-disk"),
    (HostAction::Image, "image"),
    (HostAction::Revert, "revert"),
    (HostAction::Readdress, "readdress"),
    (HostAction::LoseStore, "lose-store"),
    (HostAction::Destroy, "destroy"),
];

impl HostAction {
    /// Whether it runs a command that changes something.
    pub fn is_command(self) -> bool {
        self <= Self::Recover
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignalTarget {
    Agent,
    Dns,
    Store,
}

/// Only systemd replaces an agent that hangs, so that is [`HostAction::Freeze`] here.
pub const SIGNAL_ACTIONS: [(Signal, SignalTarget, &str); 8] = [
    (Signal::SIGTERM, SignalTarget::Agent, "restart-agent"),
    (Signal::SIGKILL, SignalTarget::Agent, "kill-agent"),
    (Signal::SIGTERM, SignalTarget::Dns, "restart-dns"),
    (Signal::SIGKILL, SignalTarget::Dns, "kill-dns"),
    (Signal::SIGSTOP, SignalTarget::Dns, "freeze-dns"),
    (Signal::SIGTERM, SignalTarget::Store, "restart-store"),
    (Signal::SIGKILL, SignalTarget::Store, "kill-store"),
    (Signal::SIGSTOP, SignalTarget::Store, "freeze-store"),
];

/// When a command gets SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KillTrigger {
    /// At this point of `NETPIPE_FAULT`.
    Point(u64),
    /// After this many milliseconds, for commands that have few fault points.
    After(u64),
}

/// `a1` is tenant `a`'s routed network with 10.1.0.0/28, and `a2` its network of layer 2 with 10.2.0.0/28. All
/// tenants have the same subnets, so a packet that strays finds a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelNetwork {
    pub tenant: char,
    pub number: u8,
}

impl From<ModelAction> for ModelStep {
    fn from(action: ModelAction) -> Self {
        Self { action, kill: None }
    }
}

impl fmt::Display for ModelNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.tenant, self.number)
    }
}

impl fmt::Display for ModelStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            ModelAction::AddNetwork(host, network) => write!(f, "add-network h{host} {network}"),
            ModelAction::DelNetwork(host, network) => write!(f, "del-network h{host} {network}"),
            ModelAction::DelTenant(host, tenant) => write!(f, "del-tenant h{host} {tenant}"),
            ModelAction::Attach(host, name, network, last) => {
                let last = last.map_or("auto".into(), |last| format!(".{last}"));
                write!(f, "attach h{host} c{name} {network} {last}")
            }
            ModelAction::Detach(name) => write!(f, "detach c{name}"),
            ModelAction::Move(host, name) => write!(f, "move h{host} c{name}"),
            ModelAction::On(verb, host) => {
                let (_, word) = HOST_ACTION_NAMES.iter().find(|it| it.0 == verb).unwrap();
                write!(f, "{word} h{host}")
            }
            ModelAction::Strike(host, signal, process) => {
                let strike = SIGNAL_ACTIONS.iter().find(|it| (it.0, it.1) == (signal, process));
                write!(f, "{} h{host}", strike.unwrap().2)
            }
            ModelAction::StopEtcd => write!(f, "stop-etcd"),
            ModelAction::Heal => write!(f, "heal"),
        }?;
        match self.kill {
            Some(KillTrigger::Point(nth)) => write!(f, " @point {nth}"),
            Some(KillTrigger::After(time)) => write!(f, " @ms {time}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for ModelPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let store = match self.store {
            ModelStoreKind::Members => "members",
            ModelStoreKind::Etcd => "etcd",
        };
        let steps: Vec<_> = self.steps.iter().map(ModelStep::to_string).collect();
        write!(f, "{store} {}: {}", self.hosts, steps.join("; "))
    }
}

/// The number after a word's first character, as in `h2`.
fn number<T: FromStr>(word: &str) -> Option<T> {
    word.get(1..)?.parse().ok()
}

fn network(word: &str) -> Option<ModelNetwork> {
    let (tenant, number) = (word.chars().next()?, number(word)?);
    Some(ModelNetwork { tenant, number })
}

impl ModelStep {
    fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let (words, kill) = match &words[..] {
            [words @ .., "@point", nth] => (words, Some(KillTrigger::Point(nth.parse().ok()?))),
            [words @ .., "@ms", time] => (words, Some(KillTrigger::After(time.parse().ok()?))),
            words => (words, None),
        };
        let action = match *words {
            ["add-network", host, name] => ModelAction::AddNetwork(number(host)?, network(name)?),
            ["del-network", host, name] => ModelAction::DelNetwork(number(host)?, network(name)?),
            ["del-tenant", host, name] => ModelAction::DelTenant(number(host)?, name.parse().ok()?),
            ["attach", host, name, to, last] => {
                ModelAction::Attach(number(host)?, number(name)?, network(to)?, number(last))
            }
            ["detach", name] => ModelAction::Detach(number(name)?),
            ["move", host, name] => ModelAction::Move(number(host)?, number(name)?),
            [word, host] => match SIGNAL_ACTIONS.iter().find(|it| it.2 == word) {
                Some(&(signal, process, _)) => ModelAction::Strike(number(host)?, signal, process),
                None => ModelAction::On(
                    HOST_ACTION_NAMES.iter().find(|it| it.1 == word)?.0,
                    number(host)?,
                ),
            },
            ["stop-etcd"] => ModelAction::StopEtcd,
            ["heal"] => ModelAction::Heal,
            _ => return None,
        };
        Some(Self { action, kill })
    }
}

impl ModelPlan {
    #[track_caller]
    pub fn parse(text: &str) -> Self {
        let (head, steps) = text.split_once(':').expect("a colon before the steps");
        let (store, hosts) = match head.trim().split_once(' ') {
            Some(("members", hosts)) => (ModelStoreKind::Members, hosts),
            Some(("etcd", hosts)) => (ModelStoreKind::Etcd, hosts),
            _ => panic!("`{head}` is neither `members N` nor `etcd N`"),
        };
        let step = |text| ModelStep::parse(text).unwrap_or_else(|| panic!("`{text}` is no step"));
        Self { store, hosts: hosts.parse().unwrap(), steps: steps.split(';').map(step).collect() }
    }
}
