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

use super::compare::refuse_difference;
use super::identity::{self, Identity, Lock};
use super::reads::{self, Reads};
use super::{Ending, Inner, Node, local, place, recover};
use crate::auth::AuthOptions;
use crate::config::{Bootstrap, Config, Url};
use crate::log::{Log, Owner};
use crate::machine::{DEFAULT_QUOTA, Machine, MachineOptions};
use crate::peer::{self, Answer, Links, Peers};
use crate::tls::{Connector, Listener};
use crate::{Member, MemberId, ids};
use netpipe_base::{Error, Result};

/// How long the members of a cluster to join are asked who they are.
const JOIN: Duration = Duration::from_secs(10);

/// How many entries go in one frame. Most are small; what counts in bytes the log bounds.
const BATCH: u64 = 512;

impl Node {
    /// Starts a member, which is served to others at `listeners`.
    pub async fn start(
        config: &Config,
        connector: Connector,
        listeners: Vec<Listener>,
    ) -> Result<Self> {
        identity::refuse_etcds(&config.data_dir)?;
        let lock = Lock::take(&config.data_dir)?;
        let identity = own_identity(config, &connector, &listeners).await?;
        let (reads, waiting) = Reads::new();
        let node = Self::open(config, connector, &identity, lock, reads).await?;
        for listener in listeners {
            tokio::spawn(peer::serve(node.clone(), listener));
        }
        node.begin(identity.begins).await?;
        tokio::spawn(reads::serve(node.clone(), waiting));
        node.tend();
        Ok(node)
    }

    /// Opens what the member has on disk, where Raft goes on from.
    async fn open(
        config: &Config,
        connector: Connector,
        identity: &Identity,
        lock: Lock,
        reads: Reads,
    ) -> Result<Self> {
        let (id, cluster) = (identity.member, identity.cluster);
        let links = Arc::new(Links::new(connector.clone(), cluster, id));
        let (machine, log) = open_data(config, identity).await?;
        if config.initial_corrupt_check {
            refuse_difference(&machine, &links, id).await?;
        }
        let settings = Arc::new(raft_config(config)?);
        let peers = Peers(Arc::clone(&links));
        let raft = Raft::new(id, settings, peers, log.clone(), machine.clone());
        let raft = raft.await.map_err(|error| failed(&error))?;
        Ok(Self {
            inner: Arc::new(Inner {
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
    async fn begin(&self, members: BTreeMap<MemberId, Member>) -> Result<()> {
        let raft = &self.inner.raft;
        let begun = raft
            .is_initialized()
            .await
            .map_err(|error| failed(&error))?;
        if begun && raft.voter_ids().eq([self.inner.id]) {
            // There is nobody to wait for.
            return raft
                .trigger()
                .elect(false)
                .await
                .map_err(|error| failed(&error));
        }
        if begun || members.is_empty() {
            return Ok(());
        }
        // A member that is alone wins the first election.
        let is_last = members.len() > 1 && members.keys().next_back() == Some(&self.inner.id);
        match raft.initialize(members).await {
            Ok(()) if is_last => {
                tokio::spawn(self.clone().stand_first());
                Ok(())
            }
            // Another one was first, and this one has heard of it.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Elects a first leader as soon as a majority is there. In term 1 each member votes for
    /// itself, so the one with the last id stands again as soon as a pre-vote passes. Later
    /// elections are openraft's: one more would end the one under way. It is asked itself, as its
    /// figures are late while a slow disk keeps the vote.
    async fn stand_first(self) {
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
    pub async fn wait_ready(&self) -> std::result::Result<(), Ending> {
        loop {
            let ready = tokio::select! {
                ready = self.linearized() => ready.is_ok(),
                ending = self.ended() => return Err(ending),
            };
            // The others must know that it has taken part, so that it cannot do so twice: see
            // `refuse_second_start`.
            if ready && self.make_known().await && self.is_what_it_shall_be() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The identity of this member. At its first start it finds out, and takes over the store of its host.
async fn own_identity(
    config: &Config,
    connector: &Connector,
    listeners: &[Listener],
) -> Result<Identity> {
    if let Some(identity) = Identity::read(&config.data_dir)? {
        identity.check(config)?;
        place_log(config)?;
        return Ok(identity);
    }
    let identity = new_identity(config, connector, listeners).await?;
    place_log(config)?;
    local::take_over(config, &identity)?;
    identity.write(&config.data_dir)?;
    Ok(identity)
}

async fn new_identity(
    config: &Config,
    connector: &Connector,
    listeners: &[Listener],
) -> Result<Identity> {
    let (own, members) = founders(config)?;
    if config.bootstrap == Bootstrap::Existing {
        return join(config, connector).await;
    }
    let cluster = ids::cluster(members.keys().copied());
    let mut answers: FuturesUnordered<_> = listeners
        .iter()
        .map(|listener| peer::begins(own, cluster, listener))
        .collect();
    tokio::select! {
        refused = refuse_second_start(config, connector, cluster, own) => refused?,
        Some(()) = answers.next() => {}
    }
    Ok(Identity::new(cluster, own, config, members))
}

/// The members that begin the cluster, and which of them this one is.
pub(super) fn founders(config: &Config) -> Result<(MemberId, BTreeMap<MemberId, Member>)> {
    let members = members(config);
    let urls = sorted(&config.advertise_peer);
    let is_own = |member: &Member| match config.by_srv {
        true => member.peer_urls == urls,
        false => member.name == config.name,
    };
    let own = members.iter().find(|(_, member)| is_own(member));
    let (own, member) = own.ok_or_else(|| {
        Error::usage(format!(
            "couldn't find local name \"{}\" in the initial cluster configuration",
            config.name
        ))
        .hint("use the same name for this member in --initial-cluster and in --name")
    })?;
    if member.peer_urls != urls {
        return Err(Error::usage(format!(
            "--initial-cluster has {} for {}, and --advertise-peer is {}",
            member.peer_urls.join(","),
            config.name,
            urls.join(",")
        ))
        .hint("both are the URLs that other members use for this one: make them equal"));
    }
    Ok((*own, members))
}

fn members(config: &Config) -> BTreeMap<MemberId, Member> {
    let member = |(name, urls): (&String, &Vec<Url>)| {
        let peer_urls = sorted(urls);
        let id = ids::member(peer_urls.iter().map(String::as_str), &config.token);
        let member = Member {
            // All who begin the cluster do so with the same words; each tells its name later.
            name: if config.by_srv {
                String::new()
            } else {
                name.clone()
            },
            peer_urls,
            ..Member::default()
        };
        (id, member)
    };
    config.initial_cluster.iter().map(member).collect()
}

fn sorted(urls: &[Url]) -> Vec<String> {
    let mut urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
    urls.sort();
    urls
}

fn others(config: &Config) -> impl Iterator<Item = &Url> {
    let named = config.initial_cluster.iter();
    named
        .filter(|(name, _)| **name != config.name)
        .flat_map(|(_, urls)| urls)
}

/// A member that has taken part and lost its data must not begin again as the same one: what it
/// has promised is lost, and it would promise the contrary.
async fn refuse_second_start(
    config: &Config,
    connector: &Connector,
    cluster: u64,
    own: MemberId,
) -> Result<()> {
    for url in others(config) {
        let Ok(Answer::Members(theirs, members)) = peer::who(connector, url).await else {
            continue;
        };
        if theirs != cluster {
            return Err(Error::conflict(format!(
                "cluster ID mismatch: {url} is of the cluster {theirs:x}, not of {cluster:x}"
            ))
            .hint("make --initial-cluster and --initial-cluster-token the same on all members"));
        }
        if members.is_empty() {
            // It begins too.
            continue;
        }
        let known = members.iter().find(|(id, _)| *id == own);
        if known.is_none_or(|(_, member)| !member.client_urls.is_empty()) {
            return Err(bootstrapped(own, url));
        }
        return Ok(());
    }
    Ok(())
}

fn bootstrapped(id: MemberId, url: &Url) -> Error {
    Error::conflict(format!("member {id:x} has already been bootstrapped")).hint(format!(
        "its data is lost: remove it (netpipe kv member remove {id:x} --endpoints …), add it again \
         with `member add`, and start it with --initial-cluster-state existing; {url} says so"
    ))
}

/// Asks the members of a cluster which of them this one is.
async fn join(config: &Config, connector: &Connector) -> Result<Identity> {
    let end = Instant::now() + JOIN;
    let own = sorted(&config.advertise_peer);
    let mut told = Error::usage("there is no other member in --initial-cluster to ask");
    loop {
        for url in others(config) {
            let (cluster, members) = match peer::who(connector, url).await {
                Ok(Answer::Members(cluster, members)) => (cluster, members),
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
                    return Ok(Identity::new(cluster, *id, config, BTreeMap::new()));
                }
                Some((id, _)) => return Err(bootstrapped(*id, url)),
                None => told = not_added(config, url, &own.join(",")),
            }
        }
        if Instant::now() >= end {
            return Err(told);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn not_added(config: &Config, url: &Url, own: &str) -> Error {
    Error::not_found(format!("the cluster of {url} has no member at {own}")).hint(format!(
        "add it first: netpipe kv member add {} --peer-urls {own}",
        config.name
    ))
}

/// Opens the state and the log, as those of a new cluster if they are to become that.
async fn open_data(config: &Config, identity: &Identity) -> Result<(Machine, Log)> {
    // The repair of a large database would keep this thread from its pulse.
    let own = config.clone();
    let machine = tokio::task::spawn_blocking(move || open_state(&own)).await;
    let machine = machine.map_err(|error| failed(&error))??;
    let mut log = open_log(config, identity).await?;
    if config.force_new_cluster {
        recover::force_new(config, identity, &machine, &mut log).await?;
    }
    Ok((machine, log))
}

fn open_state(config: &Config) -> Result<Machine> {
    let options = MachineOptions {
        quota: match config.quota {
            0 => DEFAULT_QUOTA,
            bytes => bytes,
        },
        auth: AuthOptions {
            token_ttl: config.auth_token_ttl,
            signer: config.signer.clone(),
            bcrypt_cost: config.bcrypt_cost,
            client_cert_auth: config.client_tls.client_auth,
        },
    };
    Machine::open(&config.data_dir, &options)
}

/// Puts the log where it was asked for, while nothing else is changed that a refusal would leave.
fn place_log(config: &Config) -> Result<()> {
    match &config.log_dir {
        Some(elsewhere) => place::put_log(&config.data_dir, elsewhere),
        None => Ok(()),
    }
}

/// Opens the log of a member, which has what followed.
async fn open_log(config: &Config, identity: &Identity) -> Result<Log> {
    let log = Log::open(&place::log_of(&config.data_dir)?)?;
    log.claim(Owner {
        cluster: identity.cluster,
        member: identity.member,
    })
    .await?;
    Ok(log)
}

fn raft_config(config: &Config) -> Result<openraft::Config> {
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
        max_payload_entries: BATCH,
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
    raft.validate().map_err(|error| failed(&error))
}

fn failed(error: &impl std::fmt::Display) -> Error {
    Error::failed(format!("cannot start the member: {error}"))
}
