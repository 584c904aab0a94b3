//! Keeps track of the members behind `netpipe kv proxy`, and of which ones respond.
//!
//! The *probe*, a request for the member list, both reveals new members and shows whether a member
//! works. An unreachable member is still tried when no other is left, because it may have
//! recovered.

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

const UNREACHABLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum interval between probes, because many requests may fail at once.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The member id with which etcd's API says "none" or "unknown".
const UNKNOWN_ID: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberOrigin {
    /// From the proxy's `--endpoints`. Such a member is never dropped.
    Configured,
    Discovered,
}

pub struct UpstreamMember {
    url: MemberEndpointUrl,
    transport: FailoverTransport,
    /// A separate connection for watches, because a client that does not read its response stalls
    /// everything else on its connection.
    watch_transport: FailoverTransport,
    /// The connection for the proxy's own requests, authenticated as the proxy's user.
    internal_connection: EtcdConnection,
    /// The member's id; `UNKNOWN_ID` until it has responded to a probe.
    id: AtomicU64,
    /// Whether requests should avoid the member. Set by a failed request or probe, and cleared when
    /// the member answers a probe.
    unreachable: AtomicBool,
    /// Cloned by each forwarded request in flight, except streaming and blocking calls, so that the
    /// reference count tracks them.
    in_flight: Arc<()>,
    origin: MemberOrigin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberSelectionPolicy {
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

/// All members that the proxy knows: those from its endpoints first, then the discovered ones.
pub struct UpstreamMemberPool {
    client_config: KvClientConfig,
    members: RwLock<Vec<Arc<UpstreamMember>>>,
    /// The leader's id as of the last status request, or `UNKNOWN_ID`.
    leader: AtomicU64,
    round_robin_counter: AtomicUsize,
    member_failed: Notify,
}

impl UpstreamMember {
    fn new(
        client_config: &KvClientConfig,
        url: &MemberEndpointUrl,
        origin: MemberOrigin,
    ) -> Result<Self> {
        // Each connection is configured with this member as its sole endpoint, because the pool,
        // not the transport, chooses among members.
        let config_with_timeout = |request_timeout| {
            let mut config = client_config.clone();
            config.endpoints = vec![url.clone()];
            config.request_timeout = request_timeout;
            config
        };
        let internal_connection = config_with_timeout(SLOW_MEMBER_TIMEOUT).connect_lazily()?;
        let forwarding_config = config_with_timeout(REQUEST_TIMEOUT);

        Ok(Self {
            url: url.clone(),
            transport: forwarding_config.resolve_and_build_transport()?,
            watch_transport: forwarding_config.resolve_and_build_transport()?,
            internal_connection,
            id: AtomicU64::new(UNKNOWN_ID),
            unreachable: AtomicBool::new(false),
            in_flight: Arc::default(),
            origin,
        })
    }

    pub fn transport(&self) -> FailoverTransport {
        self.transport.clone()
    }

    pub fn watch_transport(&self) -> FailoverTransport {
        self.watch_transport.clone()
    }

    pub fn track_in_flight_request(&self) -> Arc<()> {
        Arc::clone(&self.in_flight)
    }

    fn id(&self) -> u64 {
        self.id.load(Ordering::Relaxed)
    }

    fn is_idle(&self) -> bool {
        // The one remaining reference is the member's own, so no guard from
        // `track_in_flight_request` exists.
        Arc::strong_count(&self.in_flight) == 1
    }

    pub fn is_unreachable(&self) -> bool {
        self.unreachable.load(Ordering::Relaxed)
    }

    /// Probes the member and records whether it is reachable. The probe is a linearizable member
    /// list request, which only a member with a quorum can answer. Returns the member list, or
    /// `None` if the request failed.
    pub async fn probe_and_update_health(&self) -> Option<pb::MemberListResponse> {
        let result = self.request_member_list().await;
        // A member that rejects the request, for example for lack of permission, is still
        // reachable.
        let is_unreachable = matches!(&result, Err(status) if is_member_unavailable(status));
        self.set_member_reachability(is_unreachable);

        // The response's header names the member that answered, which is how the proxy learns the
        // id behind this URL.
        let member_list = result.ok()?;
        let id = member_list.header.as_ref().map_or(UNKNOWN_ID, |header| header.member_id);
        self.id.store(id, Ordering::Relaxed);
        Some(member_list)
    }

    /// Sends the probe. A timeout fails as `Unavailable`.
    async fn request_member_list(&self) -> Result<pb::MemberListResponse, Status> {
        let request = pb::MemberListRequest { linearizable: true };
        let call = self.internal_connection.call_with_reauth(|connection| async move {
            connection.cluster().member_list(request).await
        });
        let Ok(response) = timeout(2 * SLOW_MEMBER_TIMEOUT, call).await else {
            // The connection for forwarded requests may be dead too. This member is the transport's
            // only endpoint, so switching to the "next" member makes the next request reconnect.
            self.transport.switch_to_next_member().await;
            return Err(Status::unavailable("silent"));
        };
        Ok(response?.into_inner())
    }

    fn set_member_reachability(&self, is_unreachable: bool) {
        let was_unreachable = self.unreachable.swap(is_unreachable, Ordering::Relaxed);
        if is_unreachable && !was_unreachable {
            tracing::warn!("the store at {} does not respond", self.url);
        } else if was_unreachable && !is_unreachable {
            tracing::warn!("the store at {} responds again", self.url);
        }
    }
}

impl UpstreamMemberPool {
    pub fn new(client_config: &KvClientConfig) -> Result<Arc<Self>> {
        let members = client_config.endpoints.iter().map(|url| {
            UpstreamMember::new(client_config, url, MemberOrigin::Configured).map(Arc::new)
        });
        Ok(Arc::new(Self {
            client_config: client_config.clone(),
            members: RwLock::new(members.collect::<Result<_>>()?),
            leader: AtomicU64::new(UNKNOWN_ID),
            round_robin_counter: AtomicUsize::new(0),
            member_failed: Notify::new(),
        }))
    }

    fn read_lock_member_list(&self) -> RwLockReadGuard<'_, Vec<Arc<UpstreamMember>>> {
        self.members.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn count(&self) -> usize {
        self.read_lock_member_list().len()
    }

    pub fn count_unreachable(&self) -> usize {
        self.read_lock_member_list().iter().filter(|member| member.is_unreachable()).count()
    }

    /// Picks a member that is not in `tried`, preferring reachable members. Returns `None` once all
    /// have been tried.
    pub fn pick_next_member(
        &self,
        tried: &[Arc<UpstreamMember>],
        policy: MemberSelectionPolicy,
    ) -> Option<Arc<UpstreamMember>> {
        let members = self.read_lock_member_list();
        let candidates = untried_members_preferring_reachable(&members, tried);
        if let Some(index) = self.index_of_member_preferred_by_policy(&candidates, policy) {
            return candidates.get(index).copied().cloned();
        }

        let turn = self.round_robin_counter.fetch_add(1, Ordering::Relaxed);
        if candidates.is_empty() {
            return None;
        }
        Some(Arc::clone(candidates[turn % candidates.len()]))
    }

    /// Returns the index of the candidate that `policy` prefers, or `None` if round robin decides.
    fn index_of_member_preferred_by_policy(
        &self,
        candidates: &[&Arc<UpstreamMember>],
        policy: MemberSelectionPolicy,
    ) -> Option<usize> {
        let leader_id = self.leader.load(Ordering::Relaxed);
        let is_leader =
            |member: &&Arc<UpstreamMember>| leader_id != UNKNOWN_ID && member.id() == leader_id;

        match policy {
            MemberSelectionPolicy::RoundRobin => None,
            MemberSelectionPolicy::IdleLeader => {
                candidates.iter().position(|member| is_leader(member) && member.is_idle())
            }
            MemberSelectionPolicy::Sticky => Some(0),
            MemberSelectionPolicy::Leader => candidates.iter().position(is_leader),
        }
    }

    pub fn pick_connection_for_own_requests(&self) -> Result<EtcdConnection, Status> {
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
    pub async fn run_member_probe_and_refresh_loop(&self, interval: Duration) {
        loop {
            let members = self.read_lock_member_list().clone();
            let responses =
                join_all(members.iter().map(|member| member.probe_and_update_health())).await;
            // Any one member list will do, so take the list of the first member in the pool that
            // answered.
            if let Some(response) = responses.into_iter().flatten().next() {
                self.apply_member_list(&response).await;
                self.refresh_leader_id().await;
            }

            let delay =
                if self.count_unreachable() == 0 { interval } else { UNREACHABLE_PROBE_INTERVAL };
            let _ = timeout(delay, self.member_failed.notified()).await;
            sleep(MIN_PROBE_INTERVAL).await;
        }
    }

    /// Asks any member who the leader is. If that fails, the leader counts as unknown until the
    /// next round.
    async fn refresh_leader_id(&self) {
        let Ok(any_member_connection) = self.pick_connection_for_own_requests() else {
            return;
        };
        let call = any_member_connection.call_with_reauth(|connection| async move {
            connection.maintenance().status(pb::StatusRequest {}).await
        });
        let leader_id = match timeout(SLOW_MEMBER_TIMEOUT, call).await {
            Ok(Ok(status)) => status.into_inner().leader,
            _ => UNKNOWN_ID,
        };
        self.leader.store(leader_id, Ordering::Relaxed);
    }

    /// Adds newly listed members other than learners to the pool, and drops discovered members that
    /// are no longer listed.
    async fn apply_member_list(&self, response: &pb::MemberListResponse) {
        // New members are probed before the write lock is taken, so that requests can go on picking
        // members meanwhile.
        let mut discovered = Vec::new();
        for listed_member in &response.members {
            // A learner refuses most client requests.
            if listed_member.is_learner || self.has_member(listed_member.id) {
                continue;
            }
            if let Some(member) =
                self.connect_to_listed_member(listed_member, cluster_id(response)).await
            {
                discovered.push(Arc::new(member));
            }
        }

        let is_listed = |id| response.members.iter().any(|listed_member| listed_member.id == id);
        let mut members = self.members.write().unwrap_or_else(PoisonError::into_inner);
        members
            .retain(|member| member.origin == MemberOrigin::Configured || is_listed(member.id()));
        members.extend(discovered);
    }

    fn has_member(&self, id: u64) -> bool {
        self.read_lock_member_list().iter().any(|member| member.id() == id)
    }

    /// Connects to the first client URL at which the member `listed` responds. Each URL is probed,
    /// because one such as `http://localhost:2379` is valid only on the member's own host.
    async fn connect_to_listed_member(
        &self,
        listed: &pb::Member,
        expected_cluster: Option<u64>,
    ) -> Option<UpstreamMember> {
        for url in listed.client_ur_ls.iter().filter_map(|url| url.parse().ok()) {
            let Ok(candidate) =
                UpstreamMember::new(&self.client_config, &url, MemberOrigin::Discovered)
            else {
                continue;
            };
            let Some(member_list) = candidate.probe_and_update_health().await else {
                continue;
            };
            // An advertised URL such as `http://localhost:2379` may lead to an entirely different
            // server from here.
            if cluster_id(&member_list) == expected_cluster && candidate.id() == listed.id {
                tracing::info!("{url} is a member, too");
                return Some(candidate);
            }
        }
        None
    }
}

/// Returns the reachable members that are not in `tried`, or else the unreachable ones.
fn untried_members_preferring_reachable<'m>(
    members: &'m [Arc<UpstreamMember>],
    tried: &[Arc<UpstreamMember>],
) -> Vec<&'m Arc<UpstreamMember>> {
    let mut reachable = Vec::new();
    let mut unreachable = Vec::new();
    for member in members {
        if tried.iter().any(|other| Arc::ptr_eq(other, member)) {
            continue;
        }
        if member.is_unreachable() {
            unreachable.push(member);
        } else {
            reachable.push(member);
        }
    }

    if reachable.is_empty() { unreachable } else { reachable }
}

fn cluster_id(member_list: &pb::MemberListResponse) -> Option<u64> {
    member_list.header.as_ref().map(|header| header.cluster_id)
}
