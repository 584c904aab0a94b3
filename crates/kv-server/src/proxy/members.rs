//! The members behind a proxy: which there are, and which of them answer.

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

/// How long a member may be silent about what is soon done, before others are asked instead. Clients have
/// the patience of a few seconds.
pub const SLOW_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request may take that a member works on: its client ends it earlier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before members are looked at again of which one did not answer.
const UNREACHABLE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The least pause: many requests may fail at once.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);

pub struct UpstreamMember {
    url: MemberEndpointUrl,
    transport: FailoverTransport,
    /// For watches: clients that do not read an answer hold up all that comes by the same connection.
    watching: FailoverTransport,
    /// For the proxy's own questions, with its own user.
    own: EtcdConnection,
    /// As the cluster knows it; 0 until it has answered.
    id: AtomicU64,
    away: AtomicBool,
    /// Held by each request that waits for its answer.
    asked: Arc<()>,
    /// Whether the caller named it, and not the cluster.
    is_given: bool,
}

/// Who is to get a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberSelectionPolicy {
    /// Each in turn.
    Any,
    /// The leader while it has no request of this proxy's, for any other one has to ask it before it
    /// answers a read. Otherwise each in turn.
    Soonest,
    /// The same one as long as that answers.
    Same,
    /// The leader, to which any other one would pass it on.
    Leader,
}

pub struct UpstreamMemberPool {
    access: KvClientConfig,
    all: RwLock<Vec<Arc<UpstreamMember>>>,
    /// The id of the member that led when it was asked last; 0 if none did.
    leader: AtomicU64,
    turn: AtomicUsize,
    failed: Notify,
}

impl UpstreamMember {
    fn new(
        client_config: &KvClientConfig,
        url: &MemberEndpointUrl,
        is_given: bool,
    ) -> Result<Self> {
        let mut access = client_config.clone();
        access.endpoints = vec![url.clone()];
        access.request_timeout = SLOW_MEMBER_TIMEOUT;
        let own = access.connect_lazily()?;
        access.request_timeout = REQUEST_TIMEOUT;
        Ok(Self {
            url: url.clone(),
            transport: access.resolve_and_build_transport()?,
            watching: access.resolve_and_build_transport()?,
            own,
            id: AtomicU64::new(0),
            away: AtomicBool::new(false),
            asked: Arc::default(),
            is_given,
        })
    }

    pub fn transport(&self) -> FailoverTransport {
        self.transport.clone()
    }

    pub fn watch_transport(&self) -> FailoverTransport {
        self.watching.clone()
    }

    /// Counts a request as long as the value lives.
    pub fn track_in_flight_request(&self) -> Arc<()> {
        Arc::clone(&self.asked)
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.asked) == 1
    }

    pub fn is_unreachable(&self) -> bool {
        self.away.load(Ordering::Relaxed)
    }

    /// Asks for the members, which only one that hears of the others can tell.
    pub async fn probe_and_update_health(&self) -> Option<pb::MemberListResponse> {
        let request = pb::MemberListRequest { linearizable: true };
        let question = self
            .own
            .call_with_reauth(|to| async move { to.cluster().member_list(request).await });
        let answer = timeout(2 * SLOW_MEMBER_TIMEOUT, question).await;
        if answer.is_err() {
            // The connection may be dead, too.
            self.transport.switch_to_next_member().await;
        }
        let answer = answer.unwrap_or_else(|_| Err(Status::unavailable("silent")));
        // Who refuses a question is there.
        let is_away = matches!(&answer, Err(status) if is_member_unavailable(status));
        if self.away.swap(is_away, Ordering::Relaxed) != is_away {
            if is_away {
                tracing::warn!("the store at {} does not answer", self.url)
            } else {
                tracing::warn!("the store at {} answers again", self.url)
            }
        }
        let answer = answer.ok()?.into_inner();
        let id = answer.header.as_ref().map_or(0, |header| header.member_id);
        self.id.store(id, Ordering::Relaxed);
        Some(answer)
    }
}

impl UpstreamMemberPool {
    pub fn new(client_config: &KvClientConfig) -> Result<Arc<Self>> {
        let given = client_config.endpoints.iter();
        let given = given.map(|url| UpstreamMember::new(client_config, url, true).map(Arc::new));
        Ok(Arc::new(Self {
            access: client_config.clone(),
            all: RwLock::new(given.collect::<Result<_>>()?),
            leader: AtomicU64::new(0),
            turn: AtomicUsize::new(0),
            failed: Notify::new(),
        }))
    }

    fn read_members(&self) -> RwLockReadGuard<'_, Vec<Arc<UpstreamMember>>> {
        self.all.read().unwrap_or_else(PoisonError::into_inner)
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

    /// The member for the next request, but none of those; without one that answers, any.
    pub fn pick_next_member(
        &self,
        tried: &[Arc<UpstreamMember>],
        choice: MemberSelectionPolicy,
    ) -> Option<Arc<UpstreamMember>> {
        let all = self.read_members();
        let is_tried =
            |one: &Arc<UpstreamMember>| tried.iter().any(|tried| Arc::ptr_eq(tried, one));
        let left: Vec<_> = all.iter().filter(|one| !is_tried(one)).collect();
        let live: Vec<_> = left
            .iter()
            .filter(|one| !one.is_unreachable())
            .copied()
            .collect();
        let these = if live.is_empty() { left } else { live };
        let leader = self.leader.load(Ordering::Relaxed);
        let leads =
            |one: &&Arc<UpstreamMember>| leader != 0 && one.id.load(Ordering::Relaxed) == leader;
        let chosen = match choice {
            MemberSelectionPolicy::Any => None,
            MemberSelectionPolicy::Soonest => {
                these.iter().position(|one| leads(one) && one.is_idle())
            }
            MemberSelectionPolicy::Same => Some(0),
            MemberSelectionPolicy::Leader => these.iter().position(leads),
        };
        let turn = || self.turn.fetch_add(1, Ordering::Relaxed);
        let nth = chosen.unwrap_or_else(turn).checked_rem(these.len())?;
        Some(Arc::clone(these[nth]))
    }

    /// A connection for the proxy's own questions.
    pub fn pick_internal_connection(&self) -> Result<EtcdConnection, Status> {
        let member = self.pick_next_member(&[], MemberSelectionPolicy::Any);
        let own = member.map(|member| member.own.clone());
        own.ok_or_else(|| Status::unavailable("no member of the store answers"))
    }

    /// Notes that a member failed: it gets no more requests until it answers again.
    pub fn mark_unreachable(&self, member: &UpstreamMember) {
        member.away.store(true, Ordering::Relaxed);
        self.failed.notify_one();
    }

    /// Follows which members there are, and which of them answer.
    pub async fn run_member_sync(&self, every: Duration) {
        loop {
            let known = self.read_members().clone();
            let answers =
                join_all(known.iter().map(|member| member.probe_and_update_health())).await;
            if let Some(answer) = answers.into_iter().flatten().next() {
                self.apply_member_list(&answer).await;
                self.refresh_leader_id().await;
            }
            let pause = if self.count_unreachable() == 0 {
                every
            } else {
                UNREACHABLE_PROBE_INTERVAL
            };
            let _ = timeout(pause, self.failed.notified()).await;
            sleep(MIN_PROBE_INTERVAL).await;
        }
    }

    async fn refresh_leader_id(&self) {
        let Ok(member) = self.pick_internal_connection() else {
            return;
        };
        let question = member.call_with_reauth(|to| async move {
            to.maintenance().status(pb::StatusRequest {}).await
        });
        let status = timeout(SLOW_MEMBER_TIMEOUT, question).await;
        let leader = status.map_or(0, |status| {
            status.map_or(0, |status| status.into_inner().leader)
        });
        self.leader.store(leader, Ordering::Relaxed);
    }

    /// Adds the members that the cluster names, and drops those that it had named and that are none any
    /// more. Their URLs may be of use at other hosts alone: one that leads elsewhere is passed over.
    async fn apply_member_list(&self, answer: &pb::MemberListResponse) {
        let cluster = |of: &pb::MemberListResponse| of.header.as_ref().map(|one| one.cluster_id);
        let knows = |id| {
            self.read_members()
                .iter()
                .any(|one| one.id.load(Ordering::Relaxed) == id)
        };
        let mut found = Vec::new();
        for member in answer
            .members
            .iter()
            .filter(|one| !one.is_learner && !knows(one.id))
        {
            for url in member
                .client_ur_ls
                .iter()
                .filter_map(|url| url.parse().ok())
            {
                let Ok(new) = UpstreamMember::new(&self.access, &url, false) else {
                    continue;
                };
                let same = new
                    .probe_and_update_health()
                    .await
                    .is_some_and(|own| cluster(&own) == cluster(answer));
                if same && new.id.load(Ordering::Relaxed) == member.id {
                    tracing::info!("{url} is a member, too");
                    found.push(Arc::new(new));
                    break;
                }
            }
        }
        let is_member = |id| answer.members.iter().any(|one| one.id == id);
        let mut all = self.all.write().unwrap_or_else(PoisonError::into_inner);
        all.retain(|one| one.is_given || is_member(one.id.load(Ordering::Relaxed)));
        all.extend(found);
    }
}
