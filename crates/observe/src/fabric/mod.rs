//! The state of a fabric as this host sees it: what the records say of each host, and what packets show.

mod faults;
mod settle;

pub use faults::{
    LatestBackupTimes, NO_AGENT_MESSAGE, START_MEMBERS_HINT, explain_fault_in_host_status,
    packet_loss_finding, probe_store_and_explain_tls_failure,
};
pub use settle::{
    VOTER_PROMOTION_TIMEOUT, is_store_restore_or_voter_change_recent, shorten_timeout_if_no_quorum,
    wait_for_settled_status,
};

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::finding::{Finding, FindingCode, serialize_as_brief_json};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_plan::router::names;
use netpipe_registry::fabric::{NodeRecord, VtepRecord};
use netpipe_registry::host;
use netpipe_spec::FabricTransport;
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::hub::wireguard_peers::{choose_relay_between_hosts, relay_candidate_hosts};
use netpipe_tenants::{drain, lookup, mesh};

/// The hosts that are probed at once.
const MAX_PARALLEL_PROBES: usize = 64;

/// The size of a small probe.
const SMALL_PROBE_BYTES: u32 = 84;

/// A port that is closed in every hub. The kernel's refusal is the answer, so no process has to run there.
const CLOSED_PROBE_PORT: u16 = 9;

/// The fabric's own store, as opposed to an etcd.
const BUILT_IN_STORE_LABEL: &str = "members";

#[derive(Debug, Clone, Serialize)]
pub struct FabricStatus {
    pub transport: FabricTransport,
    pub port: Option<u16>,
    /// That of containers on this host.
    pub mtu: u32,
    /// `members`, or the URLs of an etcd.
    pub store: String,
    pub store_answers: bool,
    pub hosts: Vec<FabricHostStatus>,
    #[serde(serialize_with = "serialize_as_brief_json")]
    pub faults: Vec<Finding>,
    /// Risks that are no fault yet.
    #[serde(serialize_with = "serialize_as_brief_json")]
    pub warnings: Vec<Finding>,
}

#[derive(Debug, Clone, Serialize)]
pub struct FabricHostStatus {
    pub name: String,
    pub address: IpAddr,
    pub role: FabricHostRole,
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
    pub probe: Option<HostTunnelProbeResult>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FabricHostRole {
    /// A manager whose member votes in the store.
    Voter,
    /// A manager without one.
    Manager,
    Host,
}

impl FabricHostRole {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Manager => "manager",
            Self::Host => "host",
        }
    }
}

/// What passed through the tunnel to a host, and back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct HostTunnelProbeResult {
    pub small: bool,
    pub full: bool,
    pub tcp: bool,
    pub round_trip_ms: Option<f64>,
    /// The largest packet that passes, if a full one does not.
    pub largest: Option<u32>,
    /// The share of a burst of small packets that is lost, if that was measured.
    pub lost_percent: Option<u16>,
}

impl HostTunnelProbeResult {
    pub fn all_passed(&self) -> bool {
        self.small && self.full && self.tcp
    }
}

/// Probes one host from the hub, which the calling thread is in.
fn probe_tunnel_to_host(number: u16, mtu: u32, measures: bool) -> HostTunnelProbeResult {
    let to = names::overlay_next_hop_ip_of_host(number, false);
    let Some(time) = reachability::measure_unfragmented_rtt(to, SMALL_PROBE_BYTES) else {
        return HostTunnelProbeResult::default();
    };
    let passes = |size| reachability::measure_unfragmented_rtt(to, size).is_some();
    let full = passes(mtu);
    HostTunnelProbeResult {
        small: true,
        full,
        tcp: reachability::probe_tcp_port(SocketAddr::new(to, CLOSED_PROBE_PORT))
            != TcpProbeResult::Silence,
        round_trip_ms: Some((time.as_secs_f64() * 1e6).round() / 1e3),
        lost_percent: (full && measures)
            .then(|| reachability::measure_loss_percent(to, time))
            .flatten(),
        largest: (!full && measures)
            .then(|| reachability::find_path_mtu(SMALL_PROBE_BYTES..mtu, passes)),
    }
}

/// Probes the hosts, each given with its number. Does nothing without a hub.
fn probe_hosts_in_parallel(
    ctx: &Context,
    hosts: &mut [&mut (u16, FabricHostStatus)],
    measures: bool,
) -> Result<()> {
    let Some(hub) = lookup::open_fabric_hub_netns(ctx)? else {
        return Ok(());
    };
    // A thread is in the namespace of the one that starts it.
    let some = |some: &mut [&mut (u16, FabricHostStatus)]| {
        std::thread::scope(|scope| {
            let threads = some.iter().map(|(number, host)| {
                let number = *number;
                let mtu = host.mtu;
                scope.spawn(move || probe_tunnel_to_host(number, mtu, measures))
            });
            for (thread, (_, host)) in Vec::from_iter(threads).into_iter().zip(some) {
                host.probe = Some(thread.join().unwrap_or_default());
            }
        });
    };
    hub.run_inside(|| hosts.chunks_mut(MAX_PARALLEL_PROBES).for_each(some))
}

fn derive_host_role_from_records(
    membership: &FabricMembership,
    node: &NodeRecord,
    vtep: &VtepRecord,
) -> FabricHostRole {
    match node.manager {
        true if node.member.is_some() && membership.fabric.managers.contains(&vtep.address) => {
            FabricHostRole::Voter
        }
        true => FabricHostRole::Manager,
        false => FabricHostRole::Host,
    }
}

/// The hosts by their records alone, each with its number.
fn list_recorded_hosts(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<Vec<(u16, FabricHostStatus)>> {
    let all = mesh::read_fabric_hosts(ctx)?;
    let overlay = membership.overlay_config();
    let agents = (!ctx.records.is_offline())
        .then(|| host::list_running_agents(ctx.records.kv()?))
        .transpose()?;
    let drained = drain::list_drained_hosts(ctx)?;
    let own_records = overlay.find_own_host_records(&all);
    let relays = relay_candidate_hosts(&all);
    let host = |(name, records): (&String, &(NodeRecord, VtepRecord))| {
        let (node, vtep) = records;
        let ours = own_records.filter(|_| *name != membership.name);
        let relay = ours.and_then(|ours| {
            all.find_by_key_digest(choose_relay_between_hosts(ours, records, &relays)?.0.key)
        });
        let host = FabricHostStatus {
            address: vtep.address,
            role: derive_host_role_from_records(membership, node, vtep),
            this_host: *name == membership.name,
            behind_nat: vtep.behind_nat,
            port: vtep.port.or(membership.fabric.port),
            relay: relay.map(|(name, _)| name.to_owned()),
            member_fails: vtep.member_fails,
            member_keeps_up: None,
            agent: agents.as_ref().map(|all| all.contains_key(name)),
            drained: drained.contains_key(name),
            mtu: overlay.inner_mtu_to_peer(vtep.mtu),
            probe: None,
            name: name.clone(),
        };
        (node.number, host)
    };
    Ok(all.0.iter().map(host).collect())
}

/// All hosts, of which the `chosen` others are probed once. Empty without a fabric.
pub fn list_and_probe_hosts(
    ctx: &Context,
    measures: bool,
    chosen: impl Fn(&FabricHostStatus) -> bool,
) -> Result<Vec<FabricHostStatus>> {
    let Some(own) = &ctx.membership else {
        return Ok(Vec::new());
    };
    let mut all = list_recorded_hosts(ctx, own)?;
    let due = all.iter_mut().filter(|(_, it)| !it.this_host && chosen(it));
    probe_hosts_in_parallel(ctx, &mut Vec::from_iter(due), measures)?;
    Ok(all.into_iter().map(|(_, host)| host).collect())
}

/// Probes the other hosts, or the first `most` whose agents run. A host that does not answer gets `patience`,
/// for it may just be hearing of this one.
pub fn probe_hosts_and_collect_status(
    ctx: &Context,
    membership: &FabricMembership,
    most: Option<usize>,
    timeout: Duration,
) -> Result<FabricStatus> {
    let mut all = list_recorded_hosts(ctx, membership)?;
    let end = Instant::now() + timeout;
    let due = all
        .iter_mut()
        .filter(|(_, host)| !host.this_host && (most.is_none() || host.agent == Some(true)));
    let mut due: Vec<_> = due.take(most.unwrap_or(usize::MAX)).collect();
    while !due.is_empty() {
        probe_hosts_in_parallel(ctx, &mut due, true)?;
        due.retain(|(_, host)| host.probe.is_some_and(|it| !it.small) && Instant::now() < end);
    }
    let mut hosts: Vec<_> = all.into_iter().map(|(_, host)| host).collect();
    if most.is_none() && !ctx.records.is_offline() {
        probe_which_voters_are_caught_up(ctx, membership, &mut hosts);
    }
    let mut faults = faults::find_own_host_and_store_faults(ctx, membership, &hosts)?;
    faults.extend(
        hosts
            .iter()
            .filter_map(|host| explain_fault_in_host_status(&membership.overlay_config(), host)),
    );
    faults.extend(faults::find_removed_hosts_still_recorded(ctx)?);
    // Right after a join, which asks only some hosts, new managers have had no time to vote.
    let waiting = hosts
        .iter()
        .filter(|it| {
            it.role == FabricHostRole::Manager && membership.etcd.is_none() && most.is_none()
        })
        .filter(|it| it.probe.is_none_or(|it| it.small));
    let what = "it is a new manager, and its copy of the store is not ready yet";
    let hint = format!(
        "if this lasts, let TCP ports {} to {} through between the managers; `netpipe doctor` there says how",
        membership.fabric.control_port,
        membership.fabric.peer_port()
    );
    faults.extend(
        waiting
            .map(|it| faults::new_finding_for_host(FindingCode::StoreLags, &it.name, what, &hint)),
    );
    Ok(FabricStatus {
        transport: membership.fabric.transport,
        port: membership.fabric.port,
        mtu: membership.overlay_config().inner_mtu(),
        store: membership
            .etcd
            .as_ref()
            .map_or(BUILT_IN_STORE_LABEL.into(), |etcd| etcd.urls.clone()),
        store_answers: !ctx.records.is_offline(),
        warnings: faults::missing_or_stale_backup_findings(ctx, membership)?,
        hosts,
        faults,
    })
}

/// The faults of the tunnels to the other hosts whose agents run. Empty without a fabric.
pub fn find_tunnel_faults(ctx: &Context) -> Result<Vec<Finding>> {
    let all = list_and_probe_hosts(ctx, true, |host| host.agent == Some(true))?;
    let of_tunnel = |host: &FabricHostStatus| {
        if host.probe?.all_passed() {
            packet_loss_finding(host)
        } else {
            explain_fault_in_host_status(&ctx.fabric_overlay()?, host)
        }
    };
    Ok(all.iter().filter_map(of_tunnel).collect())
}

/// A manager that no packet reaches has its fault already, and is not waited for again.
fn probe_which_voters_are_caught_up(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &mut [FabricHostStatus],
) {
    let voters: Vec<_> = hosts
        .iter_mut()
        .filter(|host| host.role == FabricHostRole::Voter && host.probe.is_none_or(|it| it.small))
        .collect();
    let at = |host: &&mut FabricHostStatus| {
        if host.this_host {
            membership.loopback_address()
        } else {
            host.address
        }
    };
    let addresses: Vec<_> = voters.iter().map(at).collect();
    let answers =
        membership.probe_store_members(&ctx.state_dir, FabricFileName::Certificate, &addresses);
    for (host, answers) in voters.into_iter().zip(answers) {
        host.member_keeps_up = Some(answers);
    }
}
