//! The state of a fabric as this host sees it, for commands such as `netpipe fabric status`.
//!
//! The records cannot tell whether a tunnel works, so each one is probed from the hub: with a small
//! ping, a ping of the full MTU, and a TCP segment. The submodules turn the results into faults.

mod backup;
mod faults;
mod host_faults;
mod outage;
mod settle;

pub use backup::LatestBackupTimes;
pub(crate) use backup::find_daily_backup_failure;
pub use faults::{CHOOSE_TRANSPORT_HINT, ENCRYPT_HINT, NO_AGENT_MESSAGE};
pub use host_faults::{explain_fault_in_host_status, packet_loss_finding};
pub use outage::{START_MEMBERS_HINT, probe_store_and_explain_tls_failure};
pub(crate) use settle::probe_all_hosts_once;
pub use settle::{
    VOTER_PROMOTION_TIMEOUT, may_faults_clear_by_themselves, set_store_timeout_by_probing_managers,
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
use netpipe_registry::fabric::{FabricHosts, NodeRecord, VtepRecord};
use netpipe_registry::host;
use netpipe_spec::FabricTransport;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::hub::wireguard_peers::{choose_relay_between_hosts, relay_candidate_hosts};
use netpipe_tenants::{drain, lookup, mesh};

const MAX_PARALLEL_PROBES: usize = 64;

/// The IP packet size of a small ping probe, in bytes.
const SMALL_PROBE_BYTES: u32 = 84;

/// A TCP port that is closed in every host's hub. The kernel answers the probe with a reset, so no
/// process needs to listen on the port.
const CLOSED_PROBE_PORT: u16 = 9;

/// The value of `FabricStatus::store` if the fabric runs its own store rather than an external
/// etcd.
const BUILT_IN_STORE_LABEL: &str = "members";

#[derive(Debug, Clone, Serialize)]
pub struct FabricStatus {
    pub transport: FabricTransport,
    #[serde(skip)]
    pub is_transport_confirmed: bool,
    /// The fabric's UDP port for tunnel traffic. `None` for GRE.
    pub port: Option<u16>,
    /// The MTU of containers on this host.
    pub mtu: u32,
    /// `members` for the fabric's own store, or the URLs of an external etcd cluster.
    pub store: String,
    pub store_answers: bool,
    pub hosts: Vec<FabricHostStatus>,
    #[serde(serialize_with = "serialize_as_brief_json")]
    pub faults: Vec<Finding>,
    /// Risks that are not faults yet.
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
    /// The host's UDP port for tunnel traffic. `None` for GRE.
    pub port: Option<u16>,
    /// The name of the host that relays the local host's packets to the listed host, if any.
    pub relay: Option<String>,
    /// Whether the host reports that its store member keeps exiting, or lags behind.
    pub member_fails: bool,
    /// Whether the host's member of the replicated store responds with the latest data. `None` if
    /// the member has no vote in the store, or was not queried.
    pub member_keeps_up: Option<bool>,
    /// Whether the host's agent is running. `None` while the store is unreachable.
    pub agent: Option<bool>,
    /// Whether the host is drained, by `netpipe host drain` or by a shutdown.
    pub drained: bool,
    /// The MTU for containers' packets from the local host to the listed host.
    pub mtu: u32,
    /// The result of probing the tunnel. `None` for the local host, and for a host that was not
    /// probed.
    pub probe: Option<HostTunnelProbeResult>,
}

impl FabricHostStatus {
    pub(crate) fn is_known_unreachable(&self) -> bool {
        self.probe.is_some_and(|probe| !probe.small)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FabricHostRole {
    /// A manager host whose member of the replicated store has a vote.
    Voter,
    /// A manager that has no vote in the store.
    Manager,
    /// An ordinary host, which keeps no copy of the store.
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct HostTunnelProbeResult {
    /// Whether a small ping returned. If not, nothing else was probed.
    pub small: bool,
    /// Whether an unfragmented ping of the full MTU returned.
    pub full: bool,
    /// Whether a TCP connection attempt got any reply.
    pub tcp: bool,
    pub round_trip_ms: Option<f64>,
    /// The size of the largest packet that passes, measured only if a full-size packet does not.
    pub largest: Option<u32>,
    /// The percentage of a burst of small packets that was lost, or `None` if not measured.
    pub lost_percent: Option<u16>,
}

impl HostTunnelProbeResult {
    pub fn all_tunnel_probes_passed(&self) -> bool {
        self.small && self.full && self.tcp
    }
}

/// Probes the other hosts and returns the fabric's status. An unresponsive host is retried until
/// `timeout`, because it may not have learnt of this host yet.
///
/// `max_hosts` is set for the quick check right after a join. That check probes at most that many
/// hosts, only those with a running agent, and leaves out the state of the store's members.
pub fn probe_hosts_and_collect_status(
    ctx: &Context,
    membership: &FabricMembership,
    max_hosts: Option<usize>,
    timeout: Duration,
) -> Result<FabricStatus> {
    let is_full_check = max_hosts.is_none();
    let mut numbered_hosts = list_recorded_hosts(ctx, membership)?;
    let hosts_to_probe = select_hosts_to_probe(&mut numbered_hosts, max_hosts);
    probe_hosts_until_up_or_timeout(ctx, hosts_to_probe, timeout)?;

    let mut hosts: Vec<_> = numbered_hosts.into_iter().map(|host| host.status).collect();
    if is_full_check && !ctx.records.is_offline() {
        probe_which_voters_are_caught_up(ctx, membership, &mut hosts);
    }

    let mut faults = faults::find_own_host_and_store_faults(ctx, membership, &hosts)?;
    for host in &hosts {
        faults.extend(explain_fault_in_host_status(&membership.overlay_config(), host));
    }
    faults.extend(faults::find_removed_hosts_still_recorded(ctx)?);
    // Right after a join, new managers still need time to become voters, so only a full check
    // reports managers without a vote. With an external etcd, the managers run no members of their
    // own.
    if is_full_check && membership.etcd.is_none() {
        faults.extend(find_managers_without_vote(membership, &hosts));
    }

    Ok(FabricStatus {
        transport: membership.fabric.transport,
        is_transport_confirmed: membership.fabric.is_transport_confirmed(),
        port: membership.fabric.port,
        mtu: membership.overlay_config().inner_mtu(),
        store: membership
            .etcd
            .as_ref()
            .map_or(BUILT_IN_STORE_LABEL.into(), |etcd| etcd.urls.clone()),
        store_answers: !ctx.records.is_offline(),
        warnings: backup::missing_or_stale_backup_findings(ctx, membership)?,
        hosts,
        faults,
    })
}

fn select_hosts_to_probe(
    hosts: &mut [NumberedHost],
    max_hosts: Option<usize>,
) -> Vec<&mut NumberedHost> {
    let other_hosts = hosts.iter_mut().filter(|host| !host.status.this_host);
    match max_hosts {
        Some(max_hosts) => {
            other_hosts.filter(|host| host.status.agent == Some(true)).take(max_hosts).collect()
        }
        None => other_hosts.collect(),
    }
}

fn probe_hosts_until_up_or_timeout(
    ctx: &Context,
    mut pending: Vec<&mut NumberedHost>,
    timeout: Duration,
) -> Result<()> {
    let deadline = Instant::now() + timeout;
    while !pending.is_empty() {
        probe_hosts_in_parallel(ctx, &mut pending, ProbeDepth::Measure)?;
        pending.retain(|host| host.status.is_known_unreachable() && Instant::now() < deadline);
    }
    Ok(())
}

/// Lists all hosts of the fabric, and probes each other host once if `should_probe` returns true
/// for it. `measure` adds a measurement of the packet loss or the path MTU. Returns an empty list
/// without a fabric.
pub fn list_and_probe_hosts(
    ctx: &Context,
    measure: bool,
    should_probe: impl Fn(&FabricHostStatus) -> bool,
) -> Result<Vec<FabricHostStatus>> {
    let Some(membership) = &ctx.membership else {
        return Ok(Vec::new());
    };

    let depth = if measure { ProbeDepth::Measure } else { ProbeDepth::PassOrFail };
    let mut hosts = list_recorded_hosts(ctx, membership)?;
    let to_probe =
        hosts.iter_mut().filter(|host| !host.status.this_host && should_probe(&host.status));
    probe_hosts_in_parallel(ctx, &mut Vec::from_iter(to_probe), depth)?;
    Ok(hosts.into_iter().map(|host| host.status).collect())
}

/// Probes the tunnels to the other hosts with a running agent, and returns their faults. Returns an
/// empty list without a fabric.
pub fn find_tunnel_faults(ctx: &Context) -> Result<Vec<Finding>> {
    let measure = true;
    let hosts = list_and_probe_hosts(ctx, measure, |host| host.agent == Some(true))?;
    // A host that was not probed has no fault. A tunnel that passes all three probes may still lose
    // some packets.
    let tunnel_fault = |host: &FabricHostStatus| {
        if host.probe?.all_tunnel_probes_passed() {
            packet_loss_finding(host)
        } else {
            explain_fault_in_host_status(&ctx.local_fabric_overlay_config()?, host)
        }
    };
    Ok(hosts.iter().filter_map(tunnel_fault).collect())
}

/// A host's status and its number in the fabric, from which the address to probe is derived.
struct NumberedHost {
    number: u16,
    status: FabricHostStatus,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeDepth {
    /// Only finds out which kinds of packets pass.
    PassOrFail,
    /// Also measures the packet loss if full-size packets pass, or the path MTU if they do not.
    Measure,
}

/// Probes the tunnel to the host that has `host_number`. The calling thread must be in the hub.
fn probe_tunnel_to_host(host_number: u16, mtu: u32, depth: ProbeDepth) -> HostTunnelProbeResult {
    let probe_address = names::overlay_next_hop_ip_of_host(host_number, IpFamily::V4);
    let Some(round_trip) = reachability::measure_unfragmented_rtt(probe_address, SMALL_PROBE_BYTES)
    else {
        return HostTunnelProbeResult::default();
    };

    let passes = |size| reachability::measure_unfragmented_rtt(probe_address, size).is_some();
    let full_size_passes = passes(mtu);
    let tcp_result =
        reachability::probe_tcp_port(SocketAddr::new(probe_address, CLOSED_PROBE_PORT));
    // Round to whole microseconds, so that the milliseconds have at most three decimals.
    let round_trip_micros = (round_trip.as_secs_f64() * 1e6).round();
    let mut result = HostTunnelProbeResult {
        small: true,
        full: full_size_passes,
        // The port is closed, so a reset counts as success: it shows that TCP gets through in both
        // directions.
        tcp: tcp_result != TcpProbeResult::NoReply,
        round_trip_ms: Some(round_trip_micros / 1e3),
        lost_percent: None,
        largest: None,
    };

    if depth == ProbeDepth::PassOrFail {
        return result;
    }
    if full_size_passes {
        result.lost_percent = reachability::measure_loss_percent(probe_address, round_trip);
    } else {
        result.largest = Some(reachability::find_path_mtu(SMALL_PROBE_BYTES..mtu, passes));
    }
    result
}

/// Probes the tunnels to `hosts`, and stores each result in the host's `probe` field. Does nothing if
/// the hub does not exist.
fn probe_hosts_in_parallel(
    ctx: &Context,
    hosts: &mut [&mut NumberedHost],
    depth: ProbeDepth,
) -> Result<()> {
    let Some(hub) = lookup::open_fabric_hub_netns(ctx)? else {
        return Ok(());
    };

    // A new thread inherits the namespace of the thread that spawns it, so spawn them inside the
    // hub.
    hub.run_inside(|| {
        for batch in hosts.chunks_mut(MAX_PARALLEL_PROBES) {
            probe_host_batch_in_threads(batch, depth);
        }
    })
}

fn probe_host_batch_in_threads(batch: &mut [&mut NumberedHost], depth: ProbeDepth) {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for host in &*batch {
            let number = host.number;
            let mtu = host.status.mtu;
            threads.push(scope.spawn(move || probe_tunnel_to_host(number, mtu, depth)));
        }

        for (thread, host) in threads.into_iter().zip(batch) {
            // A thread that has panicked counts as a probe without any answer.
            host.status.probe = Some(thread.join().unwrap_or_default());
        }
    });
}

/// Returns a host's role. A manager counts as a voter if its record names a member of the store,
/// and its address is in the fabric's list of managers.
fn derive_host_role_from_records(
    membership: &FabricMembership,
    node: &NodeRecord,
    vtep: &VtepRecord,
) -> FabricHostRole {
    if !node.manager {
        FabricHostRole::Host
    } else if node.member.is_some() && membership.fabric.managers.contains(&vtep.address) {
        FabricHostRole::Voter
    } else {
        FabricHostRole::Manager
    }
}

fn list_recorded_hosts(ctx: &Context, membership: &FabricMembership) -> Result<Vec<NumberedHost>> {
    let fabric_hosts = mesh::read_fabric_hosts(ctx)?;
    let overlay = membership.overlay_config();
    // During an outage, it is unknown which agents run.
    let running_agents = if ctx.records.is_offline() {
        None
    } else {
        Some(host::list_running_agents(ctx.records.kv()?)?)
    };
    let drained_hosts = drain::list_drained_hosts(ctx)?;
    let own_records = overlay.find_own_host_records(&fabric_hosts);
    let relay_candidates = relay_candidate_hosts(&fabric_hosts);

    let FabricHosts(records_by_name) = &fabric_hosts;
    let mut hosts = Vec::new();
    for (name, records) in records_by_name {
        let (node, vtep) = records;
        let this_host = *name == membership.name;
        let mut relay = None;
        if !this_host
            && let Some(own_records) = own_records
            && let Some((relay_node, _)) =
                choose_relay_between_hosts(own_records, records, &relay_candidates)
            && let Some((relay_name, _)) =
                fabric_hosts.find_host_by_public_key_digest(relay_node.key)
        {
            relay = Some(relay_name.to_owned());
        }

        let status = FabricHostStatus {
            name: name.clone(),
            address: vtep.address,
            role: derive_host_role_from_records(membership, node, vtep),
            this_host,
            behind_nat: vtep.behind_nat,
            port: vtep.port.or(membership.fabric.port),
            relay,
            member_fails: vtep.member_fails,
            member_keeps_up: None,
            agent: running_agents.as_ref().map(|running_agents| running_agents.contains_key(name)),
            drained: drained_hosts.contains_key(name),
            mtu: overlay.inner_mtu_to_peer(vtep.mtu),
            probe: None,
        };
        hosts.push(NumberedHost { number: node.number, status });
    }
    Ok(hosts)
}

/// Returns a finding for each manager that is not a voter yet, unless the manager is known to be
/// unreachable.
fn find_managers_without_vote(
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> Vec<Finding> {
    let detail = "it is a new manager, and its copy of the store is not ready yet";
    let hint = format!(
        "if this lasts, let TCP ports {} to {} through between the managers; `netpipe doctor` \
         there says how",
        membership.fabric.control_port,
        membership.fabric.store_raft_peer_port()
    );

    hosts
        .iter()
        .filter(|host| host.role == FabricHostRole::Manager && !host.is_known_unreachable())
        .map(|host| faults::new_finding_for_host(FindingCode::StoreLags, &host.name, detail, &hint))
        .collect()
}

/// Queries the voters' store members and sets `member_keeps_up`. Unreachable voters are skipped:
/// they already have a fault, and would only cause another timeout.
fn probe_which_voters_are_caught_up(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &mut [FabricHostStatus],
) {
    let voters: Vec<_> = hosts
        .iter_mut()
        .filter(|host| host.role == FabricHostRole::Voter && !host.is_known_unreachable())
        .collect();

    let address_of = |host: &&mut FabricHostStatus| {
        if host.this_host { membership.loopback_address() } else { host.address }
    };
    let addresses: Vec<_> = voters.iter().map(address_of).collect();
    let results = membership.probe_store_members_in_parallel(
        &ctx.state_dir,
        FabricFileName::Certificate,
        &addresses,
    );
    for (host, is_caught_up) in voters.into_iter().zip(results) {
        host.member_keeps_up = Some(is_caught_up);
    }
}
