//! The state of a fabric as this host sees it: what the records say of each host, and what packets show.

mod faults;
mod settle;

pub use faults::{Backups, NO_AGENT, START_MEMBERS, explain_tls_failure, fault, loss};
pub use settle::{PROMOTION, is_settling, limit_wait_for_store, settled_status};

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::finding::{Code, Finding, write_briefly};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::{File, Membership};
use netpipe_plan::router::names;
use netpipe_registry::fabric::{NodeRecord, VtepRecord};
use netpipe_registry::host;
use netpipe_spec::Transport;
use netpipe_sys::reach::{self, Connection};
use netpipe_tenants::hub::wireguard::{relay, relays};
use netpipe_tenants::{drain, lookup, mesh};

/// The hosts that are probed at once.
const AT_ONCE: usize = 64;

/// The size of a small probe.
const SMALL: u32 = 84;

/// A port that is closed in every hub. The kernel's refusal is the answer, so no process has to run there.
const CLOSED: u16 = 9;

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
    #[serde(serialize_with = "write_briefly")]
    pub faults: Vec<Finding>,
    /// Risks that are no fault yet.
    #[serde(serialize_with = "write_briefly")]
    pub warnings: Vec<Finding>,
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
    /// Whether `netpipe host drain` or a shutdown has taken its backends out.
    pub drained: bool,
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
    /// The share of a burst of small packets that is lost, if that was measured.
    pub lost_percent: Option<u16>,
}

impl Probe {
    pub fn is_whole(&self) -> bool {
        self.small && self.full && self.tcp
    }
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
        lost_percent: (full && measures)
            .then(|| reach::lost_percent(to, time))
            .flatten(),
        largest: (!full && measures).then(|| reach::widest(SMALL..mtu, passes)),
    }
}

/// Probes the hosts, each given with its number. Does nothing without a hub.
fn probe_all(ctx: &Context, hosts: &mut [&mut (u16, Host)], measures: bool) -> Result<()> {
    let Some(hub) = lookup::open_hub(ctx)? else {
        return Ok(());
    };
    // A thread is in the namespace of the one that starts it.
    let some = |some: &mut [&mut (u16, Host)]| {
        std::thread::scope(|scope| {
            let threads = some.iter().map(|(number, host)| {
                let (number, mtu) = (*number, host.mtu);
                scope.spawn(move || probe(number, mtu, measures))
            });
            for (thread, (_, host)) in Vec::from_iter(threads).into_iter().zip(some) {
                host.probe = Some(thread.join().unwrap_or_default());
            }
        });
    };
    hub.run(|| hosts.chunks_mut(AT_ONCE).for_each(some))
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
    let drained = drain::all(ctx)?;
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
            drained: drained.contains_key(name),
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
    probe_all(ctx, &mut Vec::from_iter(due), measures)?;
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
        probe_all(ctx, &mut due, true)?;
        due.retain(|(_, host)| host.probe.is_some_and(|it| !it.small) && Instant::now() < end);
    }
    let mut hosts: Vec<_> = all.into_iter().map(|(_, host)| host).collect();
    if most.is_none() && !ctx.records.is_offline() {
        ask_voters(ctx, own, &mut hosts);
    }
    let mut faults = faults::own_faults(ctx, own, &hosts)?;
    faults.extend(hosts.iter().filter_map(|host| fault(&own.overlay(), host)));
    faults.extend(faults::resurrected(ctx)?);
    // Right after a join, which asks only some hosts, new managers have had no time to vote.
    let waiting = hosts
        .iter()
        .filter(|it| it.role == Role::Manager && own.etcd.is_none() && most.is_none())
        .filter(|it| it.probe.is_none_or(|it| it.small));
    let what = "it is a new manager, and its copy of the store is not ready yet";
    let hint = format!(
        "if this lasts, let TCP ports {} to {} through between the managers; `netpipe doctor` there says how",
        own.fabric.control_port,
        own.fabric.peer_port()
    );
    faults.extend(waiting.map(|it| faults::blame_host(Code::StoreLags, &it.name, what, &hint)));
    Ok(Status {
        transport: own.fabric.transport,
        port: own.fabric.port,
        mtu: own.overlay().inner_mtu(),
        store: own
            .etcd
            .as_ref()
            .map_or(MEMBERS.into(), |etcd| etcd.urls.clone()),
        store_answers: !ctx.records.is_offline(),
        warnings: faults::backup_warnings(ctx, own)?,
        hosts,
        faults,
    })
}

/// The faults of the tunnels to the other hosts whose agents run. Empty without a fabric.
pub fn faults_of_tunnels(ctx: &Context) -> Result<Vec<Finding>> {
    let all = probed(ctx, true, |host| host.agent == Some(true))?;
    let of_tunnel = |host: &Host| match host.probe?.is_whole() {
        true => loss(host),
        false => fault(&ctx.overlay()?, host),
    };
    Ok(all.iter().filter_map(of_tunnel).collect())
}

/// A manager that no packet reaches has its fault already, and is not waited for again.
fn ask_voters(ctx: &Context, own: &Membership, hosts: &mut [Host]) {
    let voters: Vec<_> = hosts
        .iter_mut()
        .filter(|host| host.role == Role::Voter && host.probe.is_none_or(|it| it.small))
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
