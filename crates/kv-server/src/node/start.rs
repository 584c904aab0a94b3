//! Starts a member. `RaftNode::start` lists the steps.
//!
//! A member that has run before reads its ids from `member.json`. The *founders* of a new cluster
//! derive them from `--initial-cluster`, and a member that joins later asks the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Raft, StepDownPolicy};
use tokio::sync::watch;
use tokio::time::Instant;

use super::corruption_check::check_kv_hash_matches_peers;
use super::identity::{self, DataDirLock, MemberBootstrapRecord};
use super::read_index::{self, ReadIndexQueue};
use super::{NodeStopReason, RaftNode, RaftNodeInner, embedded_migration, log_dir, recover};
use crate::auth::MemberAuthConfig;
use crate::config::peer_access::refused_peers_error;
use crate::config::{InitialClusterState, MemberConfig, MemberUrl};
use crate::log::{RaftLog, RaftMemberIdentity};
use crate::peer::{self, PeerConnectionPool, PeerResponse, RaftClientFactory};
use crate::state_machine::{DEFAULT_QUOTA_BYTES, StateMachine, StateMachineConfig};
use crate::tls::{ConnectionListener, PeerConnector};
use crate::{MemberId, RaftMember, ids};
use netpipe_base::{Error, Result, command};

/// How long a joining member keeps asking the existing members for the member list.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(100);

const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of entries in one replication message. The log separately limits their total
/// bytes.
const MAX_ENTRIES_PER_APPEND: u64 = 512;

const INSTALL_SNAPSHOT_TIMEOUT_MILLIS: u64 = 60_000;

impl RaftNode {
    pub async fn start(
        config: &MemberConfig,
        connector: PeerConnector,
        listeners: Vec<ConnectionListener>,
    ) -> Result<Self> {
        identity::reject_etcd_data_dir(&config.data_dir)?;
        let lock = DataDirLock::acquire(&config.data_dir)?;
        let refuses_peers =
            listeners.iter().any(ConnectionListener::is_gated_on_non_loopback_address);
        // A first start must fail before it takes the host's records over.
        if refuses_peers
            && config.is_configured_for_multi_member_cluster()
            && MemberBootstrapRecord::read(&config.data_dir)?.is_none()
        {
            return Err(refused_peers_error());
        }
        let identity = load_identity_or_init_data_dir(config, &connector, &listeners).await?;

        let (read_index_queue, read_waiters) = ReadIndexQueue::new();
        let node =
            Self::open_storage_and_start_raft(config, connector, &identity, lock, read_index_queue)
                .await?;

        if refuses_peers && !config.force_new_cluster && node.has_other_members().await? {
            node.stop().await;
            return Err(refused_peers_error());
        }

        // Serve the other members before Raft gets going, so that their vote requests and entries
        // arrive.
        for listener in listeners {
            tokio::spawn(peer::serve_peers(node.clone(), listener));
        }

        node.resume_or_bootstrap(identity.initial_members).await?;

        tokio::spawn(read_index::run_batched_read_index_loop(node.clone(), read_waiters));
        node.spawn_background_tasks();
        Ok(node)
    }

    /// Asks Raft, because the cluster may have grown or shrunk since the flags were written.
    async fn has_other_members(&self) -> Result<bool> {
        let count_members = self.inner.raft.with_raft_state(|state| {
            let membership = state.membership_state.effective();
            membership.log_id().is_some().then(|| membership.membership().nodes().count())
        });
        let count = count_members.await.map_err(|error| start_failed_error(&error))?;
        Ok(count
            .map_or(self.inner.config.is_configured_for_multi_member_cluster(), |count| count > 1))
    }

    async fn open_storage_and_start_raft(
        config: &MemberConfig,
        connector: PeerConnector,
        identity: &MemberBootstrapRecord,
        lock: DataDirLock,
        read_index_queue: ReadIndexQueue,
    ) -> Result<Self> {
        let id = identity.member;
        let cluster = identity.cluster;
        let peers = Arc::new(PeerConnectionPool::new(connector.clone(), cluster, id));
        let (state_machine, log) = open_state_machine_and_raft_log(config, identity).await?;
        if config.initial_corrupt_check {
            check_kv_hash_matches_peers(&state_machine, &peers, id).await?;
        }

        let raft_config = Arc::new(build_raft_config(config)?);
        let network = RaftClientFactory(Arc::clone(&peers));
        let raft = Raft::new(id, raft_config, network, log.clone(), state_machine.clone())
            .await
            .map_err(|error| start_failed_error(&error))?;

        Ok(Self {
            inner: Arc::new(RaftNodeInner {
                raft,
                state_machine,
                log,
                id,
                cluster_id: cluster,
                config: config.clone(),
                connector,
                peers,
                read_index_queue,
                membership_change_lock: tokio::sync::Mutex::default(),
                requests_in_flight: tokio::sync::RwLock::default(),
                lowest_used_bytes: tokio::sync::Mutex::default(),
                last_leader_contact: Mutex::new(None),
                leader: watch::Sender::new(None),
                stop_reason: watch::Sender::new(None),
                _lock: lock,
            }),
        })
    }

    /// Gets Raft going. `founders` are the members that start a new cluster together; the map is
    /// empty for a member that joined a running cluster.
    async fn resume_or_bootstrap(&self, founders: BTreeMap<MemberId, RaftMember>) -> Result<()> {
        let is_initialized =
            self.inner.raft.is_initialized().await.map_err(|error| start_failed_error(&error))?;

        if is_initialized {
            // Raft already has a log or a vote, as after a restart.
            self.elect_if_sole_voter().await
        } else if founders.is_empty() {
            // This member is joining, and waits for the leader to send it the log.
            Ok(())
        } else {
            self.bootstrap_cluster(founders).await
        }
    }

    /// Starts an election at once if this member is the only voter, instead of waiting for the
    /// election timeout.
    async fn elect_if_sole_voter(&self) -> Result<()> {
        let raft = &self.inner.raft;
        if !raft.voter_ids().eq([self.inner.id]) {
            return Ok(());
        }

        let pre_vote = false;
        let result = raft.trigger().elect(pre_vote).await;
        result.map_err(|error| start_failed_error(&error))
    }

    /// Initialises Raft. Every founder calls this with identical `founders`.
    async fn bootstrap_cluster(&self, founders: BTreeMap<MemberId, RaftMember>) -> Result<()> {
        // A sole founder wins the first election alone. Several founders each vote for themselves,
        // so the one with the highest id starts another election to break the tie.
        let has_other_founders = founders.len() > 1;
        let has_highest_id = founders.keys().next_back() == Some(&self.inner.id);

        match self.inner.raft.initialize(founders).await {
            Ok(()) => {
                if has_other_founders && has_highest_id {
                    tokio::spawn(self.clone().trigger_first_election());
                }
                Ok(())
            }
            // Another founder initialised the cluster first, and has already contacted this member.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(start_failed_error(&error)),
        }
    }

    /// Gets a new cluster's first leader elected as soon as a majority is up.
    ///
    /// In term 1 every founding member votes for itself, so the member with the highest id
    /// campaigns again, with a pre-vote. Later terms are left to openraft, because another election
    /// would abort the current one. The vote is read from Raft's state, because the metrics lag
    /// while a slow disk writes the vote.
    async fn trigger_first_election(self) {
        let raft = &self.inner.raft;
        loop {
            tokio::time::sleep(self.inner.config.heartbeat_interval).await;
            let vote = raft.with_raft_state(|state| *state.vote_ref()).await;
            // A vote is `committed` once a majority has granted it. An uncommitted vote in term 1
            // means that nobody has won yet.
            let is_split_vote = vote.is_ok_and(|vote| vote.leader_id.term == 1 && !vote.committed);
            if !is_split_vote {
                return;
            }

            let pre_vote = true;
            if raft.trigger().elect(pre_vote).await.is_err() {
                return;
            }
        }
    }

    /// Waits until this member is ready: there is a leader, the local state is up to date, the
    /// member's name and URLs are published, and it is a voter unless it was added as a learner.
    pub async fn publish_member_urls_and_wait_ready(
        &self,
    ) -> std::result::Result<(), NodeStopReason> {
        loop {
            let is_up_to_date = tokio::select! {
                ready = self.wait_for_linearizable_state() => ready.is_ok(),
                reason = self.wait_until_stopped() => return Err(reason),
            };
            if is_up_to_date {
                // Publishing the client URLs marks this member as started, which
                // `reject_repeated_bootstrap` relies on.
                let is_published = self.publish_name_and_urls().await;
                if is_published && self.is_voter_or_was_added_as_learner() {
                    return Ok(());
                }
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
}

/// Returns this member's identity. On the first start, determines the identity, imports the host's
/// embedded store, and writes the identity file.
async fn load_identity_or_init_data_dir(
    config: &MemberConfig,
    connector: &PeerConnector,
    listeners: &[ConnectionListener],
) -> Result<MemberBootstrapRecord> {
    if let Some(identity) = MemberBootstrapRecord::read(&config.data_dir)? {
        identity.check_matches_config(config)?;
        ensure_external_log_dir_if_set(config)?;
        return Ok(identity);
    }

    let identity = derive_or_fetch_member_identity(config, connector, listeners).await?;
    ensure_external_log_dir_if_set(config)?;
    embedded_migration::migrate_store_to_first_member(config, &identity)?;
    // The identity file comes last. After a crash before this point, the next start counts as the
    // first again.
    identity.write(&config.data_dir)?;
    Ok(identity)
}

async fn derive_or_fetch_member_identity(
    config: &MemberConfig,
    connector: &PeerConnector,
    listeners: &[ConnectionListener],
) -> Result<MemberBootstrapRecord> {
    // `own_id_and_initial_members` also checks `--initial-cluster` against this member's flags, so
    // it runs even for a joining member, which does not use the result.
    let (own_id, members) = own_id_and_initial_members(config)?;
    if config.bootstrap == InitialClusterState::Existing {
        return fetch_identity_from_peers(config, connector).await;
    }

    let cluster = ids::hash_member_ids_to_cluster_id(members.keys().copied());

    // While checking with the other founding members that this member has not bootstrapped before,
    // answer their member list requests: they run the same check at the same time.
    let mut responders: FuturesUnordered<_> = listeners
        .iter()
        .map(|listener| peer::tell_joining_peers_no_members_yet(own_id, cluster, listener))
        .collect();
    tokio::select! {
        result = reject_repeated_bootstrap(config, connector, cluster, own_id) => result?,
                // This arm only polls the responders, which serve until the check above ends.
                Some(()) = responders.next() => {}
    }
    Ok(MemberBootstrapRecord::new(cluster, own_id, config, members))
}

pub(super) fn own_id_and_initial_members(
    config: &MemberConfig,
) -> Result<(MemberId, BTreeMap<MemberId, RaftMember>)> {
    let members = build_initial_members(config);
    let advertised_urls = urls_to_sorted_strings(&config.advertise_peer);
    let is_this_member = |member: &RaftMember| {
        // DNS has no member names, so this member recognises itself by its URLs.
        if config.discovered_by_srv {
            member.peer_urls == advertised_urls
        } else {
            member.name == config.name
        }
    };

    let (own_id, member) =
        members.iter().find(|(_, member)| is_this_member(member)).ok_or_else(|| {
            Error::usage(format!(
                "couldn't find local name \"{}\" in the initial cluster configuration",
                config.name
            ))
            .with_hint("use the same name for this member in --initial-cluster and in --name")
        })?;

    if member.peer_urls != advertised_urls {
        return Err(Error::usage(format!(
            "--initial-cluster has {} for {}, and --advertise-peer is {}",
            member.peer_urls.join(","),
            config.name,
            advertised_urls.join(",")
        ))
        .with_hint("both are the URLs that other members use for this one: make them equal"));
    }
    Ok((*own_id, members))
}

/// Returns the founders in `--initial-cluster` by id. An id is derived from the founder's URLs and
/// the cluster's token, so all founders compute the same ids.
fn build_initial_members(config: &MemberConfig) -> BTreeMap<MemberId, RaftMember> {
    let mut members = BTreeMap::new();
    for (name, urls) in &config.initial_cluster {
        let peer_urls = urls_to_sorted_strings(urls);
        let id = ids::derive_initial_member_id(peer_urls.iter().map(String::as_str), &config.token);

        // All founding members must start from an identical member list, but DNS SRV records do not
        // have the members' names. Each member publishes its name later.
        let name = if config.discovered_by_srv { String::new() } else { name.clone() };
        members.insert(id, RaftMember { name, peer_urls, ..RaftMember::default() });
    }
    members
}

fn urls_to_sorted_strings(urls: &[MemberUrl]) -> Vec<String> {
    let mut urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    urls.sort();
    urls
}

fn list_other_peer_urls(config: &MemberConfig) -> impl Iterator<Item = &MemberUrl> {
    config
        .initial_cluster
        .iter()
        .filter(|(name, _)| **name != config.name)
        .flat_map(|(_, urls)| urls)
}

/// Fails if a peer belongs to another cluster, or reports that this member has started before or is
/// not in the cluster. A member that lost its data must not rejoin under its old id, because it
/// could contradict its earlier votes and acknowledgements.
async fn reject_repeated_bootstrap(
    config: &MemberConfig,
    connector: &PeerConnector,
    cluster: u64,
    own_id: MemberId,
) -> Result<()> {
    for url in list_other_peer_urls(config) {
        // A peer that is not running yet is normal while a cluster is being founded.
        let Ok(PeerResponse::Members(peer_cluster, members)) =
            peer::fetch_member_list(connector, url).await
        else {
            continue;
        };
        if peer_cluster != cluster {
            return Err(Error::conflict(format!(
                "cluster ID mismatch: {url} is of the cluster {peer_cluster:x}, not of {cluster:x}"
            ))
            .with_hint(
                "make --initial-cluster and --initial-cluster-token the same on all members",
            ));
        }

        // A peer with an empty member list is still bootstrapping too. The first list that is not
        // empty decides whether this member may start.
        if !members.is_empty() {
            return require_own_member_never_started(&members, own_id, url);
        }
    }
    Ok(())
}

fn require_own_member_never_started(
    members: &[(MemberId, RaftMember)],
    own_id: MemberId,
    url: &MemberUrl,
) -> Result<()> {
    match members.iter().find(|(id, _)| *id == own_id) {
        Some((_, member)) if has_never_started(member) => Ok(()),
        _ => Err(already_bootstrapped_error(own_id, url)),
    }
}

/// Returns whether `member` lacks the client URLs that a member publishes on its first start.
fn has_never_started(member: &RaftMember) -> bool {
    member.client_urls.is_empty()
}

fn already_bootstrapped_error(id: MemberId, url: &MemberUrl) -> Error {
    Error::conflict(format!("member {id:x} has already been bootstrapped")).with_hint(format!(
        "its data is lost: remove it ({}), add it again with `member add`, and start it with \
         --initial-cluster-state existing; {url} says so",
        command!("netpipe kv member remove", format!("{id:x}"), "--endpoints …")
    ))
}

async fn fetch_identity_from_peers(
    config: &MemberConfig,
    connector: &PeerConnector,
) -> Result<MemberBootstrapRecord> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut last_error = Error::usage("there is no other member in --initial-cluster to ask");

    // Keep asking, because a peer may be down, or may not have applied the `member add` yet.
    loop {
        for url in list_other_peer_urls(config) {
            match ask_peer_for_identity(config, connector, url).await {
                JoinAnswer::Accepted(identity) => return Ok(*identity),
                JoinAnswer::Rejected(error) => return Err(error),
                JoinAnswer::TryAgain(error) => last_error = error,
                JoinAnswer::Unexpected => {}
            }
        }

        if Instant::now() >= deadline {
            return Err(last_error);
        }
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

enum JoinAnswer {
    Accepted(Box<MemberBootstrapRecord>),
    /// This member has run before, and has lost its data.
    Rejected(Error),
    /// The peer is unreachable, or does not list this member yet.
    TryAgain(Error),
    Unexpected,
}

async fn ask_peer_for_identity(
    config: &MemberConfig,
    connector: &PeerConnector,
    url: &MemberUrl,
) -> JoinAnswer {
    let (cluster, members) = match peer::fetch_member_list(connector, url).await {
        Ok(PeerResponse::Members(cluster, members)) => (cluster, members),
        Ok(_) => return JoinAnswer::Unexpected,
        Err(error) => {
            return JoinAnswer::TryAgain(Error::failed(format!(
                "could not retrieve cluster information from {url}: {error}"
            )));
        }
    };

    let own_urls = urls_to_sorted_strings(&config.advertise_peer);
    // The entry has no name yet, so it is recognised by its URLs.
    let own_entry = members.iter().find(|(_, member)| member.peer_urls == own_urls);
    let Some((id, member)) = own_entry else {
        return JoinAnswer::TryAgain(member_not_added_error(config, url, &own_urls.join(",")));
    };
    if !has_never_started(member) {
        return JoinAnswer::Rejected(already_bootstrapped_error(*id, url));
    }

    let no_founders = BTreeMap::new();
    let identity = MemberBootstrapRecord::new(cluster, *id, config, no_founders);
    JoinAnswer::Accepted(Box::new(identity))
}

fn member_not_added_error(config: &MemberConfig, url: &MemberUrl, own_urls: &str) -> Error {
    Error::not_found(format!("the cluster of {url} has no member at {own_urls}")).with_hint(
        format!(
            "add it first: {}",
            command!("netpipe kv member add")
                .append_operand_with_options(&config.name, &command!("--peer-urls", own_urls))
        ),
    )
}

async fn open_state_machine_and_raft_log(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<(StateMachine, RaftLog)> {
    // Use a blocking thread. Repairing a large database here would stall the runtime, and the
    // watchdog would take the process for hung.
    let owned_config = config.clone();
    let state_machine = tokio::task::spawn_blocking(move || open_state_machine(&owned_config))
        .await
        .map_err(|error| start_failed_error(&error))??;

    let mut log = open_raft_log_and_persist_owner(config, identity).await?;
    if config.force_new_cluster {
        recover::force_single_member_cluster(config, identity, &state_machine, &mut log).await?;
    }
    Ok((state_machine, log))
}

fn open_state_machine(config: &MemberConfig) -> Result<StateMachine> {
    let options = StateMachineConfig {
        quota: match config.quota {
            0 => DEFAULT_QUOTA_BYTES,
            bytes => bytes,
        },
        auth: MemberAuthConfig {
            token_ttl: config.auth_token_ttl,
            signer: config.signer.clone(),
            bcrypt_cost: config.bcrypt_cost,
            client_cert_auth: config.client_tls.client_auth,
        },
    };
    StateMachine::open(&config.data_dir, &options)
}

/// Creates the external log directory if `--wal-dir` is set. Call this before writing the state or
/// the identity file, so that a failure leaves no half-initialised member.
fn ensure_external_log_dir_if_set(config: &MemberConfig) -> Result<()> {
    match &config.log_dir {
        Some(external_dir) => log_dir::ensure_external_log_dir(&config.data_dir, external_dir),
        None => Ok(()),
    }
}

async fn open_raft_log_and_persist_owner(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<RaftLog> {
    let log = RaftLog::open(&log_dir::resolve_log_dir(&config.data_dir)?)?;
    log.persist_owning_member_and_cluster(RaftMemberIdentity {
        cluster: identity.cluster,
        member: identity.member,
    })
    .await?;
    Ok(log)
}

fn build_raft_config(config: &MemberConfig) -> Result<openraft::Config> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft_config = openraft::Config {
        cluster_name: "netpipe".into(),
        heartbeat_interval: millis(config.heartbeat_interval),
        // After its last contact with the leader, a follower rejects votes for the maximum (0.8
        // times `--election-timeout`), and then waits a random time between the minimum (0.6) and
        // the maximum. It therefore starts an election after 1.4 to 1.6 times `--election-timeout`.
        // The minimum also limits a vote request, which includes a disk sync.
        election_timeout_min: millis(config.election_timeout) * 3 / 5,
        election_timeout_max: millis(config.election_timeout) * 4 / 5,
        install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MILLIS,
        max_payload_entries: MAX_ENTRIES_PER_APPEND,
        // Turn off openraft's automatic snapshots: `run_log_compaction` triggers snapshots instead.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.snapshot_catchup_entries,
        replication_lag_threshold: config.snapshot_count + config.snapshot_catchup_entries,
        enable_pre_vote: Some(config.pre_vote),
        // A restarted leader would campaign at once, without a pre-vote, and could depose its
        // successor.
        enable_leader_restore: Some(false),
        // Resend entries to a member whose disk was restored from an older image. Otherwise the
        // leader would count entries that the member no longer has, and never repair it.
        allow_log_reversion: Some(true),
        // A leader that has removed itself from the cluster steps down after one heartbeat
        // interval.
        removed_leader_step_down: StepDownPolicy::After(millis(config.heartbeat_interval)),
        // The growing pauses between attempts to reach a member that is unreachable.
        backoff: Some("50ms 100ms 200ms ..500ms".into()),
        ..openraft::Config::default()
    };
    raft_config.validate().map_err(|error| start_failed_error(&error))
}

fn start_failed_error(error: &impl std::fmt::Display) -> Error {
    Error::failed(format!("cannot start the member: {error}"))
}
