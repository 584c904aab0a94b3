//! The pool of members behind a proxy, and their health.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use netpipe_base::Result;
use netpipe_store::MemberEndpointUrl;
use netpipe_store::etcd::{
    EtcdConnection, FailoverTransport, KvClientConfig, is_member_unavailable,
};
use netpipe_store::proto::etcdserverpb as pb;
use tonic::Status;

/// How long a member may take for a quick request before the proxy prefers other members. Clients
/// usually time out after a few seconds.
pub const SLOW_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a forwarded request; generous, because the client's own deadline normally
/// expires first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between health probes while any member is unreachable.
const UNREACHABLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between probes, because many requests may fail at once.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster member to which the proxy forwards requests.
pub struct UpstreamMember {
    url: MemberEndpointUrl,
    transport: FailoverTransport,
    /// A separate connection for watches, because a client that does not read its response stalls
    /// everything else on its connection.
    watch_transport: FailoverTransport,
    /// The connection for the proxy's own requests, authenticated as the proxy's user.
    internal_connection: EtcdConnection,
    /// The member's id; 0 until it has responded to a probe.
    id: AtomicU64,
    unreachable: AtomicBool,
    /// Cloned by each request in flight, so that the reference count tracks them.
    in_flight: Arc<()>,
    /// Whether the endpoint was configured, rather than discovered from the member list.
    is_configured: bool,
}

/// How to choose the member for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberSelectionPolicy {
    /// Round robin over the members.
    RoundRobin,
    /// Picks the leader if this proxy has no request in flight to it, and otherwise uses round
    /// robin. The leader is preferred because a follower must consult it for a read.
    IdleLeader,
    /// The first reachable member in the pool, so that successive requests reach the same member.
    Sticky,
    /// The leader, to which a follower would forward the request anyway. Falls back to round robin
    /// if the leader is unknown, unreachable or already tried.
    Leader,
}

pub struct UpstreamMemberPool {
    client_config: KvClientConfig,
    members: RwLock<Vec<Arc<UpstreamMember>>>,
    /// The leader's id as of the last status request; 0 if unknown.
    leader: AtomicU64,
    round_robin_counter: AtomicUsize,
    /// Wakes `run_member_sync` when a member is marked as unreachable.
    member_failed: Notify,
}

impl UpstreamMember {
    fn new(
        client_config: &KvClientConfig,
        url: &MemberEndpointUrl,
        is_configured: bool,
    ) -> Result<Self> {
        let mut config = client_config.clone();
        config.endpoints = vec![url.clone()];
        config.request_timeout = SLOW_MEMBER_TIMEOUT;
        let internal_connection = config.connect_lazily()?;
        config.request_timeout = REQUEST_TIMEOUT;

        Ok(Self {
            url: url.clone(),
            transport: config.resolve_and_build_transport()?,
            watch_transport: config.resolve_and_build_transport()?,
            internal_connection,
            id: AtomicU64::new(0),
            unreachable: AtomicBool::new(false),
            in_flight: Arc::default(),
            is_configured,
        })
    }

    pub fn transport(&self) -> FailoverTransport {
        self.transport.clone()
    }

    pub fn watch_transport(&self) -> FailoverTransport {
        self.watch_transport.clone()
    }

    /// Returns a guard that counts a request as in flight until it is dropped.
    pub fn track_in_flight_request(&self) -> Arc<()> {
        Arc::clone(&self.in_flight)
    }

    fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.in_flight) == 1
    }

    pub fn is_unreachable(&self) -> bool {
        self.unreachable.load(Ordering::Relaxed)
    }

    /// Probes the member and records whether it is reachable. The probe is a linearizable member
    /// list request, which only a member with a quorum can answer. Returns the member list, or
    /// `None` if the request failed.
    pub async fn probe_and_update_health(&self) -> Option<pb::MemberListResponse> {
        let request = pb::MemberListRequest { linearizable: true };
        let call = self
            .internal_connection
            .call_with_reauth(|connection| async move {
                connection.cluster().member_list(request).await
            });
        let response = timeout(2 * SLOW_MEMBER_TIMEOUT, call).await;
        if response.is_err() {
            // The connection may be dead too, so make the next request reconnect.
            self.transport.switch_to_next_member().await;
        }

        let response = response.unwrap_or_else(|_| Err(Status::unavailable("silent")));
        // A member that rejects the request, for example for lack of permission, is still
        // reachable.
        let is_unreachable = matches!(&response, Err(status) if is_member_unavailable(status));
        let was_unreachable = self.unreachable.swap(is_unreachable, Ordering::Relaxed);
        if was_unreachable != is_unreachable {
            if is_unreachable {
                tracing::warn!("the store at {} does not respond", self.url);
            } else {
                tracing::warn!("the store at {} responds again", self.url);
            }
        }

        let response = response.ok()?.into_inner();
        let id = response
            .header
            .as_ref()
            .map_or(0, |header| header.member_id);
        self.id.store(id, Ordering::Relaxed);
        Some(response)
    }
}

impl UpstreamMemberPool {
    pub fn new(client_config: &KvClientConfig) -> Result<Arc<Self>> {
        let members = client_config
            .endpoints
            .iter()
            .map(|url| UpstreamMember::new(client_config, url, true).map(Arc::new));
        Ok(Arc::new(Self {
            client_config: client_config.clone(),
            members: RwLock::new(members.collect::<Result<_>>()?),
            leader: AtomicU64::new(0),
            round_robin_counter: AtomicUsize::new(0),
            member_failed: Notify::new(),
        }))
    }

    fn read_members(&self) -> RwLockReadGuard<'_, Vec<Arc<UpstreamMember>>> {
        self.members.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn count(&self) -> usize {
        self.read_members().len()
    }

    pub fn count_unreachable(&self) -> usize {
        self.read_members()
            .iter()
            .filter(|member| member.is_unreachable())
            .count()
    }

    /// Picks a member that is not in `tried`, preferring reachable members. Returns `None` once all
    /// have been tried.
    pub fn pick_next_member(
        &self,
        tried: &[Arc<UpstreamMember>],
        policy: MemberSelectionPolicy,
    ) -> Option<Arc<UpstreamMember>> {
        let members = self.read_members();
        let is_tried = |member: &Arc<UpstreamMember>| {
            tried
                .iter()
                .any(|tried_member| Arc::ptr_eq(tried_member, member))
        };
        let untried: Vec<_> = members.iter().filter(|member| !is_tried(member)).collect();
        let reachable: Vec<_> = untried
            .iter()
            .filter(|member| !member.is_unreachable())
            .copied()
            .collect();
        let candidates = if reachable.is_empty() {
            untried
        } else {
            reachable
        };

        let leader = self.leader.load(Ordering::Relaxed);
        let is_leader = |member: &&Arc<UpstreamMember>| leader != 0 && member.id() == leader;
        let preferred = match policy {
            MemberSelectionPolicy::RoundRobin => None,
            MemberSelectionPolicy::IdleLeader => candidates
                .iter()
                .position(|member| is_leader(member) && member.is_idle()),
            MemberSelectionPolicy::Sticky => Some(0),
            MemberSelectionPolicy::Leader => candidates.iter().position(is_leader),
        };

        let next_in_turn = || self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
        let index = preferred
            .unwrap_or_else(next_in_turn)
            .checked_rem(candidates.len())?;
        Some(Arc::clone(candidates[index]))
    }

    /// Returns a connection to any member, for the proxy's own requests.
    pub fn pick_internal_connection(&self) -> Result<EtcdConnection, Status> {
        self.pick_next_member(&[], MemberSelectionPolicy::RoundRobin)
            .map(|member| member.internal_connection.clone())
            .ok_or_else(|| Status::unavailable("no member of the store responds"))
    }

    /// Marks a member as unreachable, so that requests avoid it until a probe succeeds.
    pub fn mark_unreachable(&self, member: &UpstreamMember) {
        member.unreachable.store(true, Ordering::Relaxed);
        self.member_failed.notify_one();
    }

    /// Probes the members and refreshes the member list every `interval`, or sooner after a
    /// failure. Never returns.
    pub async fn run_member_sync(&self, interval: Duration) {
        loop {
            let members = self.read_members().clone();
            let responses = join_all(
                members
                    .iter()
                    .map(|member| member.probe_and_update_health()),
            )
            .await;
            if let Some(response) = responses.into_iter().flatten().next() {
                self.apply_member_list(&response).await;
                self.refresh_leader_id().await;
            }

            let delay = if self.count_unreachable() == 0 {
                interval
            } else {
                UNREACHABLE_PROBE_INTERVAL
            };
            let _ = timeout(delay, self.member_failed.notified()).await;
            sleep(MIN_PROBE_INTERVAL).await;
        }
    }

    async fn refresh_leader_id(&self) {
        let Ok(member) = self.pick_internal_connection() else {
            return;
        };
        let call = member.call_with_reauth(|connection| async move {
            connection.maintenance().status(pb::StatusRequest {}).await
        });
        let leader = match timeout(SLOW_MEMBER_TIMEOUT, call).await {
            Ok(Ok(status)) => status.into_inner().leader,
            _ => 0,
        };
        self.leader.store(leader, Ordering::Relaxed);
    }

    /// Adds newly listed members other than learners to the pool, and drops discovered members that
    /// are no longer listed.
    async fn apply_member_list(&self, response: &pb::MemberListResponse) {
        let mut discovered = Vec::new();
        for listed in &response.members {
            if listed.is_learner || self.has_member(listed.id) {
                continue;
            }
            if let Some(member) = self
                .connect_to_listed_member(listed, cluster_id(response))
                .await
            {
                discovered.push(Arc::new(member));
            }
        }

        let is_listed = |id| response.members.iter().any(|listed| listed.id == id);
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        members.retain(|member| member.is_configured || is_listed(member.id()));
        members.extend(discovered);
    }

    fn has_member(&self, id: u64) -> bool {
        self.read_members().iter().any(|member| member.id() == id)
    }

    /// Connects to the first client URL at which the member `listed` responds. Each URL is probed,
    /// because it may be valid only on another host.
    async fn connect_to_listed_member(
        &self,
        listed: &pb::Member,
        expected_cluster: Option<u64>,
    ) -> Option<UpstreamMember> {
        for url in listed
            .client_ur_ls
            .iter()
            .filter_map(|url| url.parse().ok())
        {
            let Ok(candidate) = UpstreamMember::new(&self.client_config, &url, false) else {
                continue;
            };
            let Some(member_list) = candidate.probe_and_update_health().await else {
                continue;
            };
            if cluster_id(&member_list) == expected_cluster && candidate.id() == listed.id {
                tracing::info!("{url} is a member, too");
                return Some(candidate);
            }
        }
        None
    }
}

fn cluster_id(member_list: &pb::MemberListResponse) -> Option<u64> {
    member_list.header.as_ref().map(|header| header.cluster_id)
}
