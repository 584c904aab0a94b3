//! The steps of a run, and the text in which a failure prints them and a replay reads them.

use std::fmt;
use std::str::FromStr;

use nix::sys::signal::Signal;

/// A run: `members 4: join 2; add-network 1 a1; attach 2 1 a1 auto @point 3; heal`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub store: Store,
    /// The number of machines. The first has begun the fabric, and the others are in none.
    pub hosts: usize,
    pub steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    Members,
    Etcd,
}

/// A step that makes no sense at its turn is passed over, so any step can be left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub action: Action,
    pub kill: Option<Kill>,
}

/// A container's name is `c` and this number.
pub type Name = u8;

/// Hosts are given by their numbers, before all else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    AddNetwork(usize, Network),
    DelNetwork(usize, Network),
    DelTenant(usize, char),
    /// With the last number of the address, unless netpipe is to choose it.
    Attach(usize, Name, Network, Option<u8>),
    Detach(Name),
    /// The container ends, and starts on that host with the same name and address.
    Move(usize, Name),
    On(Verb, usize),
    /// One process gets a signal, and the step lasts until it has ended. That must cost nothing, so it is no fault
    /// that needs healing.
    Strike(usize, Signal, Struck),
    StopEtcd,
    /// Ends all faults, and waits until the fabric is whole.
    Heal,
}

/// Commands and then faults that take only a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verb {
    Join,
    Leave,
    /// A manager runs `host del` for this host.
    Remove,
    /// The same with `--force`.
    Expel,
    RotateCa,
    /// Another member runs `host drain` for this host.
    Drain,
    UndoDrain,
    Backup,
    /// The voters, or etcd, lose the store's data. The last backup is restored on this host, which is a new machine
    /// if it is outside the fabric.
    Restore,
    /// The same, but the other voters are destroyed, and then removed.
    Rebuild,
    /// The other voters lose power and are removed, after `init --recover` on this one.
    Recover,
    /// Compares `fabric status` with the packets, also during faults.
    Status,
    /// All of netpipe's processes die. The kernel goes on.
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

pub const VERBS: [(Verb, &str); 24] = [
    (Verb::Join, "join"),
    (Verb::Leave, "leave"),
    (Verb::Remove, "remove"),
    (Verb::Expel, "expel"),
    (Verb::RotateCa, "rotate-ca"),
    (Verb::Drain, "drain"),
    (Verb::UndoDrain, "undo-drain"),
    (Verb::Backup, "backup"),
    (Verb::Restore, "restore"),
    (Verb::Rebuild, "rebuild"),
    (Verb::Recover, "recover"),
    (Verb::Status, "status"),
    (Verb::Crash, "crash"),
    (Verb::Freeze, "freeze"),
    (Verb::PowerOff, "power-off"),
    (Verb::Boot, "boot"),
    (Verb::CutStore, "cut-store"),
    (Verb::CutTunnel, "cut-tunnel"),
    (Verb::FillDisk, "fill-disk"),
    (Verb::Image, "image"),
    (Verb::Revert, "revert"),
    (Verb::Readdress, "readdress"),
    (Verb::LoseStore, "lose-store"),
    (Verb::Destroy, "destroy"),
];

impl Verb {
    /// Whether it runs a command that changes something.
    pub fn is_command(self) -> bool {
        self <= Self::Recover
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Struck {
    Agent,
    Dns,
    Store,
}

/// Only systemd replaces an agent that hangs, so that is [`Verb::Freeze`] here.
pub const STRIKES: [(Signal, Struck, &str); 8] = [
    (Signal::SIGTERM, Struck::Agent, "restart-agent"),
    (Signal::SIGKILL, Struck::Agent, "kill-agent"),
    (Signal::SIGTERM, Struck::Dns, "restart-dns"),
    (Signal::SIGKILL, Struck::Dns, "kill-dns"),
    (Signal::SIGSTOP, Struck::Dns, "freeze-dns"),
    (Signal::SIGTERM, Struck::Store, "restart-store"),
    (Signal::SIGKILL, Struck::Store, "kill-store"),
    (Signal::SIGSTOP, Struck::Store, "freeze-store"),
];

/// When a command gets SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kill {
    /// At this point of `NETPIPE_FAULT`.
    Point(u64),
    /// After so many milliseconds, for commands that have few such points.
    After(u64),
}

/// `a1` is tenant `a`'s routed network with 10.1.0.0/28, and `a2` its network of layer 2 with 10.2.0.0/28. All
/// tenants have the same subnets, so a packet that strays finds a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    pub tenant: char,
    pub number: u8,
}

impl From<Action> for Step {
    fn from(action: Action) -> Self {
        Self { action, kill: None }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.tenant, self.number)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            Action::AddNetwork(host, network) => write!(f, "add-network h{host} {network}"),
            Action::DelNetwork(host, network) => write!(f, "del-network h{host} {network}"),
            Action::DelTenant(host, tenant) => write!(f, "del-tenant h{host} {tenant}"),
            Action::Attach(host, name, network, last) => {
                let last = last.map_or("auto".into(), |last| format!(".{last}"));
                write!(f, "attach h{host} c{name} {network} {last}")
            }
            Action::Detach(name) => write!(f, "detach c{name}"),
            Action::Move(host, name) => write!(f, "move h{host} c{name}"),
            Action::On(verb, host) => {
                let (_, word) = VERBS.iter().find(|it| it.0 == verb).unwrap();
                write!(f, "{word} h{host}")
            }
            Action::Strike(host, signal, process) => {
                let strike = STRIKES.iter().find(|it| (it.0, it.1) == (signal, process));
                write!(f, "{} h{host}", strike.unwrap().2)
            }
            Action::StopEtcd => write!(f, "stop-etcd"),
            Action::Heal => write!(f, "heal"),
        }?;
        match self.kill {
            Some(Kill::Point(nth)) => write!(f, " @point {nth}"),
            Some(Kill::After(time)) => write!(f, " @ms {time}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let store = match self.store {
            Store::Members => "members",
            Store::Etcd => "etcd",
        };
        let steps: Vec<_> = self.steps.iter().map(Step::to_string).collect();
        write!(f, "{store} {}: {}", self.hosts, steps.join("; "))
    }
}

/// The number after a word's first character, as in `h2`.
fn number<T: FromStr>(word: &str) -> Option<T> {
    word.get(1..)?.parse().ok()
}

fn network(word: &str) -> Option<Network> {
    let (tenant, number) = (word.chars().next()?, number(word)?);
    Some(Network { tenant, number })
}

impl Step {
    fn parse(text: &str) -> Option<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let (words, kill) = match &words[..] {
            [words @ .., "@point", nth] => (words, Some(Kill::Point(nth.parse().ok()?))),
            [words @ .., "@ms", time] => (words, Some(Kill::After(time.parse().ok()?))),
            words => (words, None),
        };
        let action = match *words {
            ["add-network", host, name] => Action::AddNetwork(number(host)?, network(name)?),
            ["del-network", host, name] => Action::DelNetwork(number(host)?, network(name)?),
            ["del-tenant", host, name] => Action::DelTenant(number(host)?, name.parse().ok()?),
            ["attach", host, name, to, last] => {
                Action::Attach(number(host)?, number(name)?, network(to)?, number(last))
            }
            ["detach", name] => Action::Detach(number(name)?),
            ["move", host, name] => Action::Move(number(host)?, number(name)?),
            [word, host] => match STRIKES.iter().find(|it| it.2 == word) {
                Some(&(signal, process, _)) => Action::Strike(number(host)?, signal, process),
                None => Action::On(VERBS.iter().find(|it| it.1 == word)?.0, number(host)?),
            },
            ["stop-etcd"] => Action::StopEtcd,
            ["heal"] => Action::Heal,
            _ => return None,
        };
        Some(Self { action, kill })
    }
}

impl Plan {
    #[track_caller]
    pub fn parse(text: &str) -> Self {
        let (head, steps) = text.split_once(':').expect("a colon before the steps");
        let (store, hosts) = match head.trim().split_once(' ') {
            Some(("members", hosts)) => (Store::Members, hosts),
            Some(("etcd", hosts)) => (Store::Etcd, hosts),
            _ => panic!("`{head}` is neither `members N` nor `etcd N`"),
        };
        let step = |text| Step::parse(text).unwrap_or_else(|| panic!("`{text}` is no step"));
        Self {
            store,
            hosts: hosts.parse().unwrap(),
            steps: steps.split(';').map(step).collect(),
        }
    }
}
