//! The state of a fabric as this host sees it: what the records say of each host, and what packets show.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::error::Result;
use crate::ops::Context;
use crate::ops::context::{agent, links};
use crate::ops::records::membership::{self, File, Membership};
use crate::ops::records::removed::{self, REJOIN, REMOVED};
use crate::ops::router::{self, mesh};
use crate::registry::fabric::{self, BackupRecord, Hosts, NodeRecord, VtepRecord};
use crate::registry::host;
use crate::registry::keys;
use crate::registry::lease::now;
use crate::registry::trust::CaRecord;
use crate::router::{Overlay, names, relay, relays};
use crate::spec::{Transport, listed};
use crate::sys::reach::{self, Connection};

/// The hosts that are probed at once.
const AT_ONCE: usize = 64;

/// The size of a small probe.
const SMALL: u32 = 84;

/// A port that is closed in every hub. The kernel's refusal is the answer, so no process has to run there.
const CLOSED: u16 = 9;

/// The time that new managers get to become voters.
const PROMOTION: Duration = Duration::from_secs(15);

/// The fabric's own store, as opposed to an etcd.
const MEMBERS: &str = "members";

#[derive(Debug, Clone, Serialize)]
pub struct Status {
    pub transport: Transport,
    pub port: Option<u16>,
    /// That of containers on this host.
    pub mtu: u32,
    /// `members`, or the URLs of an etcd.
    pub store: String,
    pub store_answers: bool,
    pub hosts: Vec<Host>,
    pub faults: Vec<Fault>,
    /// Risks that are no fault yet.
    pub warnings: Vec<Fault>,
}

impl Status {
    /// Whether each fault is that of a manager without a vote.
    fn only_awaits_voters(&self) -> bool {
        let waiting = self.hosts.iter().filter(|host| host.role == Role::Manager);
        self.store == MEMBERS && !self.faults.is_empty() && self.faults.len() == waiting.count()
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct Host {
    pub name: String,
    pub address: IpAddr,
    pub role: Role,
    pub this_host: bool,
    pub behind_nat: bool,
    /// Its UDP port; none for GRE.
    pub port: Option<u16>,
    /// The host that relays this host's packets to it.
    pub relay: Option<String>,
    /// Whether the host reports that its member of the store ends again and again, or lags.
    pub member_fails: bool,
    /// Whether its member answers with the latest data; none if it has no vote, or if it was not asked.
    pub member_keeps_up: Option<bool>,
    /// Whether its agent runs; none while the store does not answer.
    pub agent: Option<bool>,
    /// The MTU of containers' packets to it.
    pub mtu: u32,
    /// None for this host, and if none was sent.
    pub probe: Option<Probe>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A manager whose member votes in the store.
    Voter,
    /// A manager without one.
    Manager,
    Host,
}

impl Role {
    pub fn word(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Manager => "manager",
            Self::Host => "host",
        }
    }
}

/// What passed through the tunnel to a host, and back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Probe {
    pub small: bool,
    pub full: bool,
    pub tcp: bool,
    pub round_trip_ms: Option<f64>,
    /// The largest packet that passes, if a full one does not.
    pub largest: Option<u32>,
}

impl Probe {
    pub fn is_whole(&self) -> bool {
        self.small && self.full && self.tcp
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fault {
    pub host: String,
    pub what: String,
    pub hint: String,
}

/// Probes one host from the hub, which the calling thread is in.
fn probe(number: u16, mtu: u32, measures: bool) -> Probe {
    let to = names::next_hop(number, false);
    let Some(time) = reach::whole_echo(to, SMALL) else {
        return Probe::default();
    };
    let passes = |size| reach::whole_echo(to, size).is_some();
    let full = passes(mtu);
    Probe {
        small: true,
        full,
        tcp: reach::connect(SocketAddr::new(to, CLOSED)) != Connection::Silence,
        round_trip_ms: Some((time.as_secs_f64() * 1e6).round() / 1e3),
        largest: (!full && measures).then(|| reach::widest(SMALL..mtu, passes)),
    }
}

/// Probes hosts, given by number and MTU. None without a hub.
fn probe_all(ctx: &Context, hosts: &[(u16, u32)], measures: bool) -> Result<Option<Vec<Probe>>> {
    let Some(hub) = router::lookup::open_hub(ctx)? else {
        return Ok(None);
    };
    // A thread is in the namespace of the one that starts it.
    let some = |some: &[(u16, u32)]| {
        std::thread::scope(|scope| {
            let all = some
                .iter()
                .map(|&(number, mtu)| scope.spawn(move || probe(number, mtu, measures)));
            let all: Vec<_> = all.collect();
            Vec::from_iter(
                all.into_iter()
                    .map(|thread| thread.join().unwrap_or_default()),
            )
        })
    };
    hub.run(|| Some(hosts.chunks(AT_ONCE).flat_map(some).collect()))
}

fn role(own: &Membership, node: &NodeRecord, vtep: &VtepRecord) -> Role {
    match node.manager {
        true if node.member.is_some() && own.fabric.managers.contains(&vtep.address) => Role::Voter,
        true => Role::Manager,
        false => Role::Host,
    }
}

/// The hosts by their records alone, each with its number.
fn hosts(ctx: &Context, own: &Membership) -> Result<Vec<(u16, Host)>> {
    let (all, overlay) = (mesh::hosts(ctx)?, own.overlay());
    let agents = (!ctx.records.is_offline())
        .then(|| host::agents(ctx.records.kv()?))
        .transpose()?;
    let (own_records, relays) = (overlay.records(&all), relays(&all));
    let host = |(name, records): (&String, &(NodeRecord, VtepRecord))| {
        let (node, vtep) = records;
        let ours = own_records.filter(|_| *name != own.name);
        let relay = ours.and_then(|ours| all.with_key(relay(ours, records, &relays)?.0.key));
        let host = Host {
            address: vtep.address,
            role: role(own, node, vtep),
            this_host: *name == own.name,
            behind_nat: vtep.behind_nat,
            port: vtep.port.or(own.fabric.port),
            relay: relay.map(|(name, _)| name.to_owned()),
            member_fails: vtep.member_fails,
            member_keeps_up: None,
            agent: agents.as_ref().map(|all| all.contains_key(name)),
            mtu: overlay.mtu_to(vtep.mtu),
            probe: None,
            name: name.clone(),
        };
        (node.number, host)
    };
    Ok(all.0.iter().map(host).collect())
}

/// All hosts, of which the `chosen` others are probed once. Empty without a fabric.
pub fn probed(ctx: &Context, measures: bool, chosen: impl Fn(&Host) -> bool) -> Result<Vec<Host>> {
    let Some(own) = &ctx.membership else {
        return Ok(Vec::new());
    };
    let mut all = hosts(ctx, own)?;
    let due = all.iter_mut().filter(|(_, it)| !it.this_host && chosen(it));
    let due: Vec<_> = due.collect();
    let asked: Vec<_> = due
        .iter()
        .map(|(number, host)| (*number, host.mtu))
        .collect();
    for ((_, host), probe) in due
        .into_iter()
        .zip(probe_all(ctx, &asked, measures)?.unwrap_or_default())
    {
        host.probe = Some(probe);
    }
    Ok(all.into_iter().map(|(_, host)| host).collect())
}

/// Probes the other hosts, or the first `most` whose agents run. A host that does not answer gets `patience`,
/// for it may just be hearing of this one.
pub fn status(
    ctx: &Context,
    own: &Membership,
    most: Option<usize>,
    patience: Duration,
) -> Result<Status> {
    let mut all = hosts(ctx, own)?;
    let end = Instant::now() + patience;
    let due = all
        .iter_mut()
        .filter(|(_, host)| !host.this_host && (most.is_none() || host.agent == Some(true)));
    let mut due: Vec<_> = due.take(most.unwrap_or(usize::MAX)).collect();
    while !due.is_empty() {
        let asked: Vec<_> = due
            .iter()
            .map(|(number, host)| (*number, host.mtu))
            .collect();
        let probes = probe_all(ctx, &asked, true)?.unwrap_or_default();
        due.iter_mut()
            .zip(probes)
            .for_each(|((_, host), probe)| host.probe = Some(probe));
        due.retain(|(_, host)| host.probe.is_some_and(|it| !it.small) && Instant::now() < end);
    }
    let mut hosts: Vec<_> = all.into_iter().map(|(_, host)| host).collect();
    if most.is_none() && !ctx.records.is_offline() {
        ask_voters(ctx, own, &mut hosts);
    }
    let mut faults = own_faults(ctx, own, &hosts)?;
    faults.extend(hosts.iter().filter_map(|host| fault(&own.overlay(), host)));
    faults.extend(resurrected(ctx)?);
    // Right after a join, which asks only some hosts, new managers have had no time to vote.
    let waiting = hosts
        .iter()
        .filter(|it| it.role == Role::Manager && own.etcd.is_none() && most.is_none());
    faults.extend(waiting.map(|host| Fault {
        host: host.name.clone(),
        what: "it is a manager, and its member does not vote yet".into(),
        hint: format!(
            "if this lasts, let TCP ports {} to {} through between the managers; `netpipe doctor` there says how",
            own.fabric.control_port,
            own.fabric.peer_port()
        ),
    }));
    Ok(Status {
        transport: own.fabric.transport,
        port: own.fabric.port,
        mtu: own.overlay().inner_mtu(),
        store: own
            .etcd
            .as_ref()
            .map_or(MEMBERS.into(), |etcd| etcd.urls.clone()),
        store_answers: !ctx.records.is_offline(),
        warnings: backup_warnings(ctx, own)?,
        hosts,
        faults,
    })
}

/// The state of all hosts. The third host's join gives the store two more voters, which takes a few seconds: while
/// nothing else is wrong, this waits for them. `reopen` gives a context with the latest membership.
pub fn settled_status(
    ctx: &Context,
    own: &Membership,
    reopen: impl Fn() -> Result<Context>,
) -> Result<Status> {
    let end = Instant::now() + PROMOTION;
    let mut found = status(ctx, own, None, Duration::ZERO)?;
    while found.only_awaits_voters() && Instant::now() < end {
        ctx.interrupt.check()?;
        std::thread::sleep(Duration::from_millis(500));
        let ctx = reopen()?;
        let Some(own) = &ctx.membership else { break };
        found = status(&ctx, own, None, Duration::ZERO)?;
    }
    Ok(found)
}

/// The faults of the other hosts and of the tunnels to them. Empty without a fabric.
pub fn faults_of_others(ctx: &Context) -> Result<Vec<Fault>> {
    let Some(own) = ctx.overlay() else {
        return Ok(Vec::new());
    };
    let all = probed(ctx, true, |_| true)?;
    let others = all.iter().filter(|host| !host.this_host);
    Ok(others.filter_map(|host| fault(&own, host)).collect())
}

/// The hosts that the store has although this host knows of their removal: after a restore, or an interrupted removal.
fn resurrected(ctx: &Context) -> Result<Vec<Fault>> {
    let removed = removed::read(&ctx.state_dir).unwrap_or_default();
    if removed.0.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }
    let mut hosts = Hosts::read(ctx.records.kv()?)?.0;
    hosts.retain(|name, (node, _)| *name != ctx.host && removed.0.contains_key(&node.key));
    let fault = |host: String| Fault {
        what: "it was removed, but the store still has it".into(),
        hint: format!("on a manager: netpipe host del {host} --force"),
        host,
    };
    Ok(hosts.into_keys().map(fault).collect())
}

fn ask_voters(ctx: &Context, own: &Membership, hosts: &mut [Host]) {
    let voters: Vec<_> = hosts
        .iter_mut()
        .filter(|host| host.role == Role::Voter)
        .collect();
    let at = |host: &&mut Host| {
        if host.this_host {
            own.loopback()
        } else {
            host.address
        }
    };
    let addresses: Vec<_> = voters.iter().map(at).collect();
    let answers = own.members_answer(&ctx.state_dir, File::Certificate, &addresses);
    for (host, answers) in voters.into_iter().zip(answers) {
        host.member_keeps_up = Some(answers);
    }
}

/// Warns if the loss of one disk would end the fabric, and if this manager's daily backups have stopped.
pub fn backup_warnings(ctx: &Context, own: &Membership) -> Result<Vec<Fault>> {
    const DAY: u64 = 24 * 60 * 60;
    let mut all = Vec::new();
    if ctx.records.is_offline() {
        return Ok(all);
    }
    let (kv, mut add) = (ctx.records.kv()?, |host: &str, what: &str, hint: String| {
        all.push(Fault {
            host: host.into(),
            what: what.into(),
            hint,
        });
    });
    if own.etcd.is_none() && own.fabric.managers.len() == 1 {
        let last = fabric::one::<BackupRecord>(kv, &keys::backup())?;
        let ca = CaRecord::read(kv, &own.fabric)?.digest;
        let last = last.filter(|last| last.ca == ca);
        let hosts = Hosts::read(kv)?;
        let manager = hosts.managers().next();
        if let Some(manager) = manager.filter(|_| last.is_none_or(|last| last.at + 7 * DAY < now()))
        {
            let hint = format!(
                "on {manager}, run `netpipe fabric backup FILE` and keep the file on another machine"
            );
            add(
                manager,
                "the store has one copy, and no usable backup of the last 7 days",
                hint,
            );
        }
    }
    let age = |path: std::path::PathBuf| path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let latest = membership::daily_backups(&ctx.state_dir)
        .pop()
        .and_then(age);
    if File::CaKey.path(&ctx.state_dir).exists()
        && latest.is_some_and(|age| age.as_secs() > 2 * DAY)
    {
        add(
            &own.name,
            "its last daily backup is older than two days",
            SEE_WHY.into(),
        );
    }
    Ok(all)
}

/// The hint that leads to `fabric restore`, with this host's latest daily backup if it has one.
pub fn restore_hint(state_dir: &Path, condition: &str) -> String {
    let latest = membership::daily_backups(state_dir).pop();
    let file = latest.map_or("FILE".into(), |path| path.display().to_string());
    format!("{condition}: netpipe fabric restore {file}")
}

/// What helps while the store does not answer. Each way leads only to those after it.
fn ways_back(state_dir: &Path, own: &Membership) -> String {
    if own.etcd.is_some() {
        let restore = restore_hint(state_dir, "if the etcd has lost its data");
        return format!("see `netpipe kv status`; {restore}");
    }
    format!(
        "start the agents of the voters, see `netpipe doctor` there, and let TCP ports {} and {} through to them; if most are gone for good \
         or have new addresses, on one that is left: netpipe fabric init --recover; {}",
        own.fabric.client_port(),
        own.fabric.peer_port(),
        restore_hint(state_dir, "if no voter has its data")
    )
}

fn own_faults(ctx: &Context, own: &Membership, hosts: &[Host]) -> Result<Vec<Fault>> {
    let mut faults = Vec::new();
    let mut add = |what: String, hint: String| {
        faults.push(Fault {
            host: own.name.clone(),
            what,
            hint,
        });
    };
    let held = links::addresses(&mut ctx.host_netlink()?)?;
    if held.iter().all(|held| held.ip.ip() != own.local) {
        add(
            format!("this host waits for its address {}", own.local),
            "bring that back, or name another: netpipe fabric init --advertise ADDRESS".into(),
        );
    }
    if ctx.records.is_removed() {
        add(REMOVED.into(), REJOIN.into());
    } else if ctx.records.is_offline() {
        add(
            "the store does not answer; traffic goes on, and nothing new gets an address".into(),
            ways_back(&ctx.state_dir, own),
        );
    } else if !hosts.iter().any(|host| host.this_host) {
        add(REMOVED.into(), REJOIN.into());
    } else if hosts.iter().all(|host| host.role == Role::Host) {
        add(
            "the fabric has no manager".into(),
            "start the agents of its last managers".into(),
        );
    } else if CaRecord::read(ctx.records.kv()?, &own.fabric)?.due {
        let older = Hosts::read(ctx.records.kv()?)?.bound_to_first_ca();
        add(
            "the fabric's CA is to be replaced, and is still in use".into(),
            match older.is_empty() {
                true => "start the managers' agents, or remove those that are gone".into(),
                false => format!(
                    "upgrade netpipe and restart its agent on: {}",
                    listed(&older)
                ),
            },
        );
    }
    if agent::process(&ctx.state_dir).is_none() {
        add(
            "no agent runs here, so this host does not follow the others".into(),
            START.into(),
        );
    }
    if let Some(line) = router::plan(ctx, &router::Part::Hub)?
        .lines()
        .first()
        .filter(|_| agent::process(&ctx.state_dir).is_none())
    {
        add(
            format!("the hub is not as it should be: {line}"),
            "netpipe check --repair".into(),
        );
    }
    Ok(faults)
}

const SEE_WHY: &str = "see why there: `journalctl -u netpipe-agent`, or the agent's output";
const START: &str = "start it: `systemctl start netpipe-agent`, or `netpipe agent`";

/// What is wrong with another host, and what helps.
pub fn fault(own: &Overlay, host: &Host) -> Option<Fault> {
    let (name, address) = (&host.name, host.address);
    let packets = match own.port.zip(host.port) {
        None => "IP protocol 47 (GRE)".into(),
        Some((ours, theirs)) if ours == theirs => format!("UDP port {ours}"),
        Some((ours, theirs)) => format!("UDP ports {ours} and {theirs}"),
    };
    let (what, hint) = match host.probe.filter(|it| !it.is_whole()) {
        None if host.member_fails => (
            "its member of the store ends again and again, or lags".into(),
            SEE_WHY.into(),
        ),
        None if host.member_keeps_up == Some(false) && host.agent != Some(false) => (
            "its member of the store does not answer with the latest data".into(),
            format!("a member that lags is replaced within a minute; if this lasts, let the store's TCP ports through, or {SEE_WHY}"),
        ),
        _ if host.this_host => return None,
        None if host.agent == Some(false) => ("its agent does not run, so it does not follow the others".into(), START.into()),
        None => return None,
        Some(Probe { small: false, .. }) if host.agent == Some(false) => (
            "no packet passes, and its agent does not run: it may be off".into(),
            format!("{START}; if it is gone for good, on a manager: netpipe host del {name}"),
        ),
        Some(Probe { small: false, .. }) if host.behind_nat && own.behind_nat => match &host.relay {
            Some(relay) => (
                format!("no packet passes through `{relay}`, which relays between hosts behind NAT"),
                format!("run `netpipe fabric status` on `{relay}`, which must reach both"),
            ),
            None => (
                "no packet passes, because both hosts are behind NAT".into(),
                format!("in one LAN, let {packets} through between them; for a relay, upgrade netpipe on both and on a host that they reach"),
            ),
        },
        Some(Probe { small: false, .. }) => (
            format!("no packet passes the tunnel to {address}"),
            format!("let {packets} through between the two hosts, in both directions and in their own firewalls"),
        ),
        Some(Probe { full: false, largest, .. }) => {
            let fits = largest.map(|size| size + own.transport.overhead(address.is_ipv6()));
            (
                format!("packets of {} bytes are lost{}", host.mtu, largest.map(|it| format!(", and {it} pass")).unwrap_or_default()),
                format!("give this host the path's MTU: netpipe fabric init --mtu {}", fits.map_or("BYTES".into(), |it| it.to_string())),
            )
        }
        Some(_) => (
            "pings pass, and TCP does not".into(),
            "a card may spoil the checksums in tunnels; on both hosts: ethtool -K CARD tx-checksum-ip-generic off".into(),
        ),
    };
    Some(Fault {
        host: name.clone(),
        what,
        hint,
    })
}
