//! The start of a member: who it is, and how it finds the others.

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
use crate::config::{InitialClusterState, MemberConfig, MemberUrl};
use crate::log::{ClusterAndMemberId, RaftLog};
use crate::peer::{self, PeerConnectionPool, PeerResponse, RaftClientFactory};
use crate::state_machine::{DEFAULT_QUOTA_BYTES, QuotaAndAuthConfig, StateMachine};
use crate::tls::{ConnectionListener, PeerConnector};
use crate::{MemberId, RaftMember, ids};
use netpipe_base::{Error, Result};

/// How long the members of a cluster to join are asked who they are.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How many entries go in one frame. Most are small; what counts in bytes the log bounds.
const MAX_ENTRIES_PER_APPEND: u64 = 512;

impl RaftNode {
    /// Starts a member, which is served to others at `listeners`.
    pub async fn start(
        config: &MemberConfig,
        connector: PeerConnector,
        listeners: Vec<ConnectionListener>,
    ) -> Result<Self> {
        identity::reject_etcd_data_dir(&config.data_dir)?;
        let lock = DataDirLock::acquire(&config.data_dir)?;
        let identity = load_identity_or_init_data_dir(config, &connector, &listeners).await?;
        let (reads, waiting) = ReadIndexQueue::new();
        let node =
            Self::open_storage_and_start_raft(config, connector, &identity, lock, reads).await?;
        for listener in listeners {
            tokio::spawn(peer::serve_peers(node.clone(), listener));
        }
        node.bootstrap_cluster_if_new(identity.begins).await?;
        tokio::spawn(read_index::run_read_index_rounds(node.clone(), waiting));
        node.spawn_background_tasks();
        Ok(node)
    }

    /// Opens what the member has on disk, where Raft goes on from.
    async fn open_storage_and_start_raft(
        config: &MemberConfig,
        connector: PeerConnector,
        identity: &MemberBootstrapRecord,
        lock: DataDirLock,
        reads: ReadIndexQueue,
    ) -> Result<Self> {
        let id = identity.member;
        let cluster = identity.cluster;
        let links = Arc::new(PeerConnectionPool::new(connector.clone(), cluster, id));
        let (machine, log) = open_state_and_log_or_force_new_cluster(config, identity).await?;
        if config.initial_corrupt_check {
            check_kv_hash_matches_peers(&machine, &links, id).await?;
        }
        let settings = Arc::new(build_raft_config(config)?);
        let peers = RaftClientFactory(Arc::clone(&links));
        let raft = Raft::new(id, settings, peers, log.clone(), machine.clone());
        let raft = raft.await.map_err(|error| start_failed_error(&error))?;
        Ok(Self {
            inner: Arc::new(RaftNodeInner {
                raft,
                machine,
                log,
                id,
                cluster,
                config: config.clone(),
                connector,
                links,
                reads,
                changes: tokio::sync::Mutex::default(),
                asking: tokio::sync::RwLock::default(),
                lowest_use: tokio::sync::Mutex::default(),
                heard: Mutex::new(None),
                leader: watch::Sender::new(None),
                ending: watch::Sender::new(None),
                _lock: lock,
            }),
        })
    }

    /// Begins the cluster, if it is to and was not begun yet. All who begin it do the same.
    async fn bootstrap_cluster_if_new(
        &self,
        members: BTreeMap<MemberId, RaftMember>,
    ) -> Result<()> {
        let raft = &self.inner.raft;
        let begun = raft
            .is_initialized()
            .await
            .map_err(|error| start_failed_error(&error))?;
        if begun && raft.voter_ids().eq([self.inner.id]) {
            // There is nobody to wait for.
            return raft
                .trigger()
                .elect(false)
                .await
                .map_err(|error| start_failed_error(&error));
        }
        if begun || members.is_empty() {
            return Ok(());
        }
        // A member that is alone wins the first election.
        let is_last = members.len() > 1 && members.keys().next_back() == Some(&self.inner.id);
        match raft.initialize(members).await {
            Ok(()) if is_last => {
                tokio::spawn(self.clone().trigger_first_election());
                Ok(())
            }
            // Another one was first, and this one has heard of it.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(start_failed_error(&error)),
        }
    }

    /// Elects a first leader as soon as a majority is there. In term 1 each member votes for
    /// itself, so the one with the last id stands again as soon as a pre-vote passes. Later
    /// elections are openraft's: one more would end the one under way. It is asked itself, as its
    /// figures are late while a slow disk keeps the vote.
    async fn trigger_first_election(self) {
        let raft = &self.inner.raft;
        loop {
            tokio::time::sleep(self.inner.config.heartbeat).await;
            let vote = raft.with_raft_state(|state| *state.vote_ref()).await;
            let is_split = vote.is_ok_and(|vote| vote.leader_id.term == 1 && !vote.committed);
            if !is_split || raft.trigger().elect(true).await.is_err() {
                return;
            }
        }
    }

    /// Waits until this member takes part: there is a leader, all that was acknowledged when it
    /// started is applied here, the others know it, and it votes if it was added to.
    pub async fn publish_and_wait_ready(&self) -> std::result::Result<(), NodeStopReason> {
        loop {
            let ready = tokio::select! {
                ready = self.wait_for_linearizable_state() => ready.is_ok(),
                ending = self.wait_until_stopped() => return Err(ending),
            };
            // The others must know that it has taken part, so that it cannot do so twice: see
            // `reject_repeated_bootstrap`.
            if ready && self.publish_name_and_urls().await && self.has_intended_raft_role() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The identity of this member. At its first start it finds out, and takes over the store of its host.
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
    let identity = resolve_new_identity(config, connector, listeners).await?;
    ensure_external_log_dir_if_set(config)?;
    embedded_migration::migrate_store_to_first_member(config, &identity)?;
    identity.write(&config.data_dir)?;
    Ok(identity)
}

async fn resolve_new_identity(
    config: &MemberConfig,
    connector: &PeerConnector,
    listeners: &[ConnectionListener],
) -> Result<MemberBootstrapRecord> {
    let (own, members) = own_id_and_initial_members(config)?;
    if config.bootstrap == InitialClusterState::Existing {
        return fetch_identity_from_peers(config, connector).await;
    }
    let cluster = ids::hash_member_ids_to_cluster_id(members.keys().copied());
    let mut answers: FuturesUnordered<_> = listeners
        .iter()
        .map(|listener| peer::tell_joining_peers_no_members_yet(own, cluster, listener))
        .collect();
    tokio::select! {
        refused = reject_repeated_bootstrap(config, connector, cluster, own) => refused?,
        Some(()) = answers.next() => {}
    }
    Ok(MemberBootstrapRecord::new(cluster, own, config, members))
}

/// The members that begin the cluster, and which of them this one is.
pub(super) fn own_id_and_initial_members(
    config: &MemberConfig,
) -> Result<(MemberId, BTreeMap<MemberId, RaftMember>)> {
    let members = build_initial_members(config);
    let urls = urls_to_sorted_strings(&config.advertise_peer);
    let is_own = |member: &RaftMember| {
        if config.by_srv {
            member.peer_urls == urls
        } else {
            member.name == config.name
        }
    };
    let own = members.iter().find(|(_, member)| is_own(member));
    let (own, member) = own.ok_or_else(|| {
        Error::usage(format!(
            "couldn't find local name \"{}\" in the initial cluster configuration",
            config.name
        ))
        .with_hint("use the same name for this member in --initial-cluster and in --name")
    })?;
    if member.peer_urls != urls {
        return Err(Error::usage(format!(
            "--initial-cluster has {} for {}, and --advertise-peer is {}",
            member.peer_urls.join(","),
            config.name,
            urls.join(",")
        ))
        .with_hint("both are the URLs that other members use for this one: make them equal"));
    }
    Ok((*own, members))
}

fn build_initial_members(config: &MemberConfig) -> BTreeMap<MemberId, RaftMember> {
    let member = |(name, urls): (&String, &Vec<MemberUrl>)| {
        let peer_urls = urls_to_sorted_strings(urls);
        let id = ids::derive_initial_member_id(peer_urls.iter().map(String::as_str), &config.token);
        let member = RaftMember {
            // All who begin the cluster do so with the same words; each tells its name later.
            name: if config.by_srv {
                String::new()
            } else {
                name.clone()
            },
            peer_urls,
            ..RaftMember::default()
        };
        (id, member)
    };
    config.initial_cluster.iter().map(member).collect()
}

fn urls_to_sorted_strings(urls: &[MemberUrl]) -> Vec<String> {
    let mut urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    urls.sort();
    urls
}

fn list_other_peer_urls(config: &MemberConfig) -> impl Iterator<Item = &MemberUrl> {
    let named = config.initial_cluster.iter();
    named
        .filter(|(name, _)| **name != config.name)
        .flat_map(|(_, urls)| urls)
}

/// A member that has taken part and lost its data must not begin again as the same one: what it
/// has promised is lost, and it would promise the contrary.
async fn reject_repeated_bootstrap(
    config: &MemberConfig,
    connector: &PeerConnector,
    cluster: u64,
    own: MemberId,
) -> Result<()> {
    for url in list_other_peer_urls(config) {
        let Ok(PeerResponse::Members(theirs, members)) =
            peer::fetch_member_list(connector, url).await
        else {
            continue;
        };
        if theirs != cluster {
            return Err(Error::conflict(format!(
                "cluster ID mismatch: {url} is of the cluster {theirs:x}, not of {cluster:x}"
            ))
            .with_hint(
                "make --initial-cluster and --initial-cluster-token the same on all members",
            ));
        }
        if members.is_empty() {
            // It begins too.
            continue;
        }
        let known = members.iter().find(|(id, _)| *id == own);
        if known.is_none_or(|(_, member)| !member.client_urls.is_empty()) {
            return Err(already_bootstrapped_error(own, url));
        }
        return Ok(());
    }
    Ok(())
}

fn already_bootstrapped_error(id: MemberId, url: &MemberUrl) -> Error {
    Error::conflict(format!("member {id:x} has already been bootstrapped")).with_hint(format!(
        "its data is lost: remove it (netpipe kv member remove {id:x} --endpoints …), add it again \
         with `member add`, and start it with --initial-cluster-state existing; {url} says so"
    ))
}

/// Asks the members of a cluster which of them this one is.
async fn fetch_identity_from_peers(
    config: &MemberConfig,
    connector: &PeerConnector,
) -> Result<MemberBootstrapRecord> {
    let end = Instant::now() + JOIN_TIMEOUT;
    let own = urls_to_sorted_strings(&config.advertise_peer);
    let mut told = Error::usage("there is no other member in --initial-cluster to ask");
    loop {
        for url in list_other_peer_urls(config) {
            let (cluster, members) = match peer::fetch_member_list(connector, url).await {
                Ok(PeerResponse::Members(cluster, members)) => (cluster, members),
                Ok(_) => continue,
                Err(error) => {
                    told = Error::failed(format!(
                        "could not retrieve cluster information from {url}: {error}"
                    ));
                    continue;
                }
            };
            let found = members.iter().find(|(_, member)| member.peer_urls == own);
            match found {
                Some((id, member)) if member.client_urls.is_empty() => {
                    return Ok(MemberBootstrapRecord::new(
                        cluster,
                        *id,
                        config,
                        BTreeMap::new(),
                    ));
                }
                Some((id, _)) => return Err(already_bootstrapped_error(*id, url)),
                None => told = member_not_added_error(config, url, &own.join(",")),
            }
        }
        if Instant::now() >= end {
            return Err(told);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn member_not_added_error(config: &MemberConfig, url: &MemberUrl, own: &str) -> Error {
    Error::not_found(format!("the cluster of {url} has no member at {own}")).with_hint(format!(
        "add it first: netpipe kv member add {} --peer-urls {own}",
        config.name
    ))
}

/// Opens the state and the log, as those of a new cluster if they are to become that.
async fn open_state_and_log_or_force_new_cluster(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<(StateMachine, RaftLog)> {
    // The repair of a large database would keep this thread from its pulse.
    let own = config.clone();
    let machine = tokio::task::spawn_blocking(move || open_state_machine(&own)).await;
    let machine = machine.map_err(|error| start_failed_error(&error))??;
    let mut log = open_and_claim_raft_log(config, identity).await?;
    if config.force_new_cluster {
        recover::force_single_member_cluster(config, identity, &machine, &mut log).await?;
    }
    Ok((machine, log))
}

fn open_state_machine(config: &MemberConfig) -> Result<StateMachine> {
    let options = QuotaAndAuthConfig {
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

/// Puts the log where it was asked for, while nothing else is changed that a refusal would leave.
fn ensure_external_log_dir_if_set(config: &MemberConfig) -> Result<()> {
    match &config.log_dir {
        Some(elsewhere) => log_dir::ensure_external_log_dir(&config.data_dir, elsewhere),
        None => Ok(()),
    }
}

/// Opens the log of a member, which has what followed.
async fn open_and_claim_raft_log(
    config: &MemberConfig,
    identity: &MemberBootstrapRecord,
) -> Result<RaftLog> {
    let log = RaftLog::open(&log_dir::resolve_log_dir(&config.data_dir)?)?;
    log.persist_owner(ClusterAndMemberId {
        cluster: identity.cluster,
        member: identity.member,
    })
    .await?;
    Ok(log)
}

fn build_raft_config(config: &MemberConfig) -> Result<openraft::Config> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let raft = openraft::Config {
        cluster_name: "netpipe".into(),
        heartbeat_interval: millis(config.heartbeat),
        // A member votes for nobody else for the longest of these after it has heard a leader, and for
        // one of them later it stands itself: after 1.4 to 1.6 times what was asked for. The shortest is also
        // how long a vote may take, which has to be on a disk.
        election_timeout_min: millis(config.election) * 3 / 5,
        election_timeout_max: millis(config.election) * 4 / 5,
        install_snapshot_timeout: 60_000,
        max_payload_entries: MAX_ENTRIES_PER_APPEND,
        // See `trim`.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.catch_up,
        replication_lag_threshold: config.snapshot_count + config.catch_up,
        enable_pre_vote: Some(config.pre_vote),
        // A leader that was killed may have sent entries that its own disk does not have. In its
        // old term it would send others of the same places, and members would diverge.
        enable_leader_restore: Some(false),
        // A member that was put back to an older image of its disk is sent what it lacks. Otherwise
        // the leader would count entries that the member no longer has, and never repair it.
        allow_log_reversion: Some(true),
        removed_leader_step_down: StepDownPolicy::After(millis(config.heartbeat)),
        backoff: "50ms 100ms 200ms ..500ms".into(),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| start_failed_error(&error))
}

fn start_failed_error(error: &impl std::fmt::Display) -> Error {
    Error::failed(format!("cannot start the member: {error}"))
}
