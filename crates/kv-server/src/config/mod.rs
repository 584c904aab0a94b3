//! Turns the flags of `netpipe kv serve`, which are etcd's, into a validated `MemberConfig`.
//!
//! For both clients and peers, a member *listens* on one list of URLs and *advertises* another. The
//! server can also run "as etcd", with etcd's defaults and log format.

mod discovery;
pub mod file;

mod flag_parser;
pub mod peer_access;
mod url;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use url::MemberUrl;
pub(super) use url::parse_tcp_and_unix_urls;

use super::auth::JwtTokenProvider;
use super::tls::TlsHandshakePolicy;
use flag_parser::RawFlagValueParser;
use netpipe_base::{Error, Result};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlagDefaultsProfile {
    Etcd,
    Netpipe { host: String, state_dir: PathBuf },
}

impl FlagDefaultsProfile {
    /// Returns netpipe's state directory on this host; `None` when running as etcd.
    fn state_dir(&self) -> Option<PathBuf> {
        match self {
            Self::Netpipe { state_dir, .. } => Some(state_dir.clone()),
            Self::Etcd => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialClusterState {
    /// The members in `initial_cluster` bootstrap a new cluster.
    New,
    /// The cluster is already running, and this member has been added to it.
    Existing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompactionPolicy {
    Off,
    /// Compacts revisions older than this duration.
    Periodic(Duration),
    /// Compacts all but this many of the latest revisions.
    Revisions(i64),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberTlsConfig {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The certificate to present when connecting as a client; `None` uses `cert`.
    pub client_cert: Option<PathBuf>,
    pub client_key: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
    /// Whether `--client-cert-auth` (for peers, `--peer-client-cert-auth`) is set.
    pub client_auth: bool,
    /// The common names allowed in a client's certificate; empty allows any.
    pub allowed_names: Vec<String>,
    /// The host names allowed in a client's certificate, which must match at least one. Empty
    /// allows any.
    pub allowed_hosts: Vec<String>,
    /// The validity in days of a self-signed certificate created at startup; `None` without
    /// `--auto-tls` (for peers, `--peer-auto-tls`).
    pub self_signed_days: Option<u32>,
}

/// The settings of one member. Most fields hold the etcd flag of a similar name.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    pub name: String,
    pub data_dir: PathBuf,
    /// The Raft log's directory (`--wal-dir`); `None` keeps the log in `data_dir`.
    pub log_dir: Option<PathBuf>,
    /// The same as `state_dir`, but `None` if `--data-dir` is set.
    ///
    /// If this is `Some`, the server takes over as this host's store. It imports the embedded store
    /// (the database file that netpipe uses without a server), and local netpipe commands look in
    /// this directory to find the server.
    pub local_state_dir: Option<PathBuf>,
    /// The directory of netpipe's files on this host; `None` when running as etcd.
    pub state_dir: Option<PathBuf>,

    pub listen_client: Vec<MemberUrl>,
    pub advertise_client: Vec<MemberUrl>,
    pub listen_peer: Vec<MemberUrl>,
    pub advertise_peer: Vec<MemberUrl>,
    pub listen_metrics: Vec<MemberUrl>,

    /// The peer URLs of the cluster's initial members, by member name.
    pub initial_cluster: BTreeMap<String, Vec<MemberUrl>>,
    /// Whether `initial_cluster` came from DNS SRV records, which have the members' URLs but not
    /// their names.
    pub discovered_by_srv: bool,
    /// The initial cluster token, from which the member and cluster ids are derived.
    pub token: String,
    pub bootstrap: InitialClusterState,

    /// Whether the member may listen on non-loopback addresses without TLS.
    pub insecure: bool,
    /// Whether to restart as the only member of the cluster, keeping the data.
    pub force_new_cluster: bool,

    pub client_tls: MemberTlsConfig,
    pub peer_tls: MemberTlsConfig,
    pub tls_policy: TlsHandshakePolicy,
    /// The web origins allowed by CORS; `*` allows all.
    pub cors_origins: Vec<String>,
    /// The `Host` header values accepted on connections without TLS; `*` allows all.
    pub host_whitelist: Vec<String>,

    pub heartbeat_interval: Duration,
    /// The minimum time without a heartbeat before a follower starts an election.
    pub election_timeout: Duration,
    /// Whether a member checks that it could win an election before starting one (Raft's pre-vote).
    pub pre_vote: bool,
    /// The number of Raft log entries after which a snapshot is taken and the log is purged.
    pub snapshot_count: u64,
    /// The number of Raft log entries kept after a purge, so that slightly lagging members need no
    /// snapshot.
    pub snapshot_catchup_entries: u64,

    /// The maximum database size in bytes; 0 means etcd's default of 2 GiB.
    pub quota: u64,
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// The maximum number of concurrent HTTP/2 streams on a client connection.
    pub max_streams: u32,

    /// How often an idle client is pinged; zero disables pings.
    pub keepalive: Duration,
    pub keepalive_timeout: Duration,
    /// How often a watch without events gets a progress notification.
    pub watch_progress: Duration,

    pub compaction: AutoCompactionPolicy,
    /// How often the leader compares the hashes of the members' data; zero disables the check.
    pub corrupt_check: Duration,
    /// Whether to compare the hash of this member's data with the peers' at startup.
    pub initial_corrupt_check: bool,

    /// The provider that signs auth tokens as JWTs; `None` for simple tokens.
    pub signer: Option<Arc<JwtTokenProvider>>,
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,

    /// Whether to reject membership changes that would lose the quorum.
    pub strict_reconfig: bool,
    /// The maximum number of learners: members that receive the log but do not vote.
    pub max_learners: usize,

    /// Whether to serve only clients whose certificate names an existing user. The user must exist
    /// for as long as the client stays connected. This has no effect while authentication is off.
    pub known_users_only: bool,
    /// The maximum TCP segment size in bytes; 0 for no limit.
    pub max_segment: u32,

    pub log_level: Option<&'static str>,
    /// Whether the server runs as etcd, with etcd's defaults and log format.
    pub as_etcd: bool,
    /// One warning line for each flag that has no effect but was set to a non-default value.
    pub warnings: Vec<String>,
}

/// The largest allowed `--max-request-bytes`. The limit exists because the server holds several
/// copies of a request in memory.
const MAX_REQUEST_LIMIT_BYTES: usize = 16 << 20;

/// etcd's bounds on the election timeout (`Config.Validate`).
const MIN_HEARTBEATS_PER_ELECTION_TIMEOUT: u128 = 5;
const MAX_ELECTION_TIMEOUT_MILLIS: u128 = 50_000;

/// The costs that the bcrypt algorithm defines.
const BCRYPT_COST_RANGE: RangeInclusive<u32> = 4..=31;

/// The prefixes of the TLS flags: `--cert-file` is for clients, and `--peer-cert-file` for peers.
const CLIENT_TLS_FLAG_PREFIX: &str = "";
const PEER_TLS_FLAG_PREFIX: &str = "peer-";

/// The unparsed flag values, keyed by etcd's flag names.
pub type RawFlags = BTreeMap<&'static str, String>;

impl MemberConfig {
    /// Builds the configuration from `flags`, and runs member discovery if requested. As in etcd,
    /// `--config-file` replaces all other flags.
    pub fn load_config_and_discover_members(
        flags: &RawFlags,
        profile: &FlagDefaultsProfile,
    ) -> Result<Self> {
        match flags.get("config-file").filter(|path| !path.is_empty()) {
            Some(path) => Self::parse_flags_and_discover(&read_config_file(path)?, profile),
            None => Self::parse_flags_and_discover(flags, profile),
        }
    }

    fn parse_flags_and_discover(flags: &RawFlags, profile: &FlagDefaultsProfile) -> Result<Self> {
        let parser = RawFlagValueParser { flags };
        let local_member = LocalMember::parse(&parser, profile)?;
        let initial_cluster = local_member.discover_or_parse_initial_cluster(&parser)?;
        Self::parse_remaining_flags(&parser, profile, local_member, initial_cluster)?.validate()
    }

    fn parse_remaining_flags(
        parser: &RawFlagValueParser<'_>,
        profile: &FlagDefaultsProfile,
        local_member: LocalMember,
        initial_cluster: BTreeMap<String, Vec<MemberUrl>>,
    ) -> Result<Self> {
        // A user who passes `--data-dir` runs a separate server, which must not take over this
        // host's embedded store.
        let has_custom_data_dir = parser.parse_path("data-dir").is_some();
        let local_state_dir = if has_custom_data_dir { None } else { profile.state_dir() };

        Ok(Self {
            name: local_member.name,
            data_dir: local_member.data_dir,
            log_dir: parser.parse_path("wal-dir"),
            local_state_dir,
            state_dir: profile.state_dir(),

            listen_client: local_member.listen_client,
            advertise_client: local_member.advertise_client,
            listen_peer: local_member.listen_peer,
            advertise_peer: local_member.advertise_peer,
            listen_metrics: parser
                .parse_urls("listen-metrics-urls", local_member.client_tls.is_enabled())?,

            initial_cluster,
            discovered_by_srv: !parser.value_or_default("discovery-srv").is_empty(),
            token: parser.value_or_default("initial-cluster-token").into(),
            bootstrap: parser.parse_initial_cluster_state()?,

            insecure: parser.parse_bool("insecure")?,
            force_new_cluster: parser.parse_bool("force-new-cluster")?,

            client_tls: local_member.client_tls,
            peer_tls: local_member.peer_tls,
            tls_policy: parser.parse_tls_policy()?,
            cors_origins: parser.cors_origins(profile),
            host_whitelist: parser.parse_list("host-whitelist"),

            heartbeat_interval: Duration::from_millis(parser.parse_number("heartbeat-interval")?),
            election_timeout: Duration::from_millis(parser.parse_number("election-timeout")?),
            pre_vote: parser.parse_bool("pre-vote")?,
            snapshot_count: parser.parse_number("snapshot-count")?,
            snapshot_catchup_entries: parser.parse_number("snapshot-catchup-entries")?,

            quota: parser.parse_quota()?,
            max_txn_ops: parser.parse_number("max-txn-ops")?,
            max_request_bytes: parser.parse_number("max-request-bytes")?,
            max_streams: parser.parse_number("max-concurrent-streams")?,

            keepalive: parser.parse_duration("grpc-keepalive-interval")?,
            keepalive_timeout: parser.parse_duration("grpc-keepalive-timeout")?,
            watch_progress: parser.watch_progress_interval()?,

            compaction: parser.parse_auto_compaction()?,
            corrupt_check: parser.parse_duration("corrupt-check-time")?,
            initial_corrupt_check: parser.parse_bool("initial-corrupt-check")?,

            signer: JwtTokenProvider::from_auth_token_flag(parser.value_or_default("auth-token"))?,
            auth_token_ttl: Duration::from_secs(parser.parse_number("auth-token-ttl")?),
            bcrypt_cost: parser.parse_number("bcrypt-cost")?,

            strict_reconfig: parser.parse_bool("strict-reconfig-check")?,
            max_learners: parser.parse_number("max-learners")?,

            known_users_only: parser.parse_bool("known-users-only")?,
            max_segment: parser.parse_number("max-segment-size")?,

            log_level: parser.log_level()?,
            as_etcd: *profile == FlagDefaultsProfile::Etcd,
            warnings: parser.ignored_flag_warnings(),
        })
    }

    /// Replaces port 0 in the advertised URLs, and in this member's `initial_cluster` entry, with
    /// the ports that the kernel chose for the listeners.
    ///
    /// The chosen ports are taken from `listen_client` and `listen_peer`, so those have to be
    /// updated first.
    pub(super) fn fill_in_bound_ports(&mut self) {
        fill_in_zero_ports(&mut self.advertise_client, &self.listen_client);
        fill_in_zero_ports(&mut self.advertise_peer, &self.listen_peer);
        if let Some(own_urls) = self.initial_cluster.get_mut(&self.name) {
            fill_in_zero_ports(own_urls, &self.listen_peer);
        }
    }

    fn validate(self) -> Result<Self> {
        let heartbeat_ms = self.heartbeat_interval.as_millis();
        let election_ms = self.election_timeout.as_millis();
        let min_election_ms = MIN_HEARTBEATS_PER_ELECTION_TIMEOUT * heartbeat_ms;
        // The election timeout has to span several heartbeats, or one late heartbeat would start an
        // election.
        if heartbeat_ms == 0
            || !(min_election_ms..=MAX_ELECTION_TIMEOUT_MILLIS).contains(&election_ms)
        {
            return Err(Error::usage(format!(
                "--election-timeout[{election_ms}ms] should be at least as 5 times as \
                 --heartbeat-interval[{heartbeat_ms}ms], which is not 0, and at most 50000ms"
            )));
        }

        if self.snapshot_count == 0 {
            return Err(Error::usage("--snapshot-count has to be at least 1"));
        }
        if self.max_request_bytes > MAX_REQUEST_LIMIT_BYTES {
            return Err(Error::usage(format!(
                "--max-request-bytes has to be at most {MAX_REQUEST_LIMIT_BYTES}"
            )));
        }
        if !BCRYPT_COST_RANGE.contains(&self.bcrypt_cost) {
            return Err(Error::usage("--bcrypt-cost has to be from 4 to 31"));
        }
        if self.listen_client.is_empty() || self.listen_peer.is_empty() {
            return Err(Error::usage("there is no URL to listen on"));
        }

        Ok(self)
    }
}

fn read_config_file(path: &str) -> Result<RawFlags> {
    let read_error = || format!("cannot read `{path}`");
    let text = netpipe_base::file::read_text(
        Path::new(path),
        netpipe_store::server_flags::MAX_CONFIG_FILE_BYTES,
    )?;

    let mut flags =
        file::parse_etcd_yaml_to_flags(&text).map_err(|error| error.with_prefix(&read_error()))?;
    flags.remove("config-file");
    Ok(flags)
}

/// This member's name, directory and endpoints: the settings that are parsed before discovery.
struct LocalMember {
    name: String,
    data_dir: PathBuf,
    client_tls: MemberTlsConfig,
    peer_tls: MemberTlsConfig,
    listen_client: Vec<MemberUrl>,
    advertise_client: Vec<MemberUrl>,
    listen_peer: Vec<MemberUrl>,
    advertise_peer: Vec<MemberUrl>,
}

impl LocalMember {
    fn parse(parser: &RawFlagValueParser<'_>, profile: &FlagDefaultsProfile) -> Result<Self> {
        // Parse TLS first, because it decides the scheme of URLs given without one.
        let self_signed_days = parser.self_signed_validity_days()?;
        let client_tls = parser.parse_tls_config(CLIENT_TLS_FLAG_PREFIX, self_signed_days)?;
        let peer_tls = parser.parse_tls_config(PEER_TLS_FLAG_PREFIX, self_signed_days)?;

        let listen_client =
            parser.parse_client_urls("listen-client-urls", client_tls.is_enabled())?;
        let listen_peer = parser.parse_urls("listen-peer-urls", peer_tls.is_enabled())?;
        let name = parser.member_name(profile)?;
        let advertise_peer =
            parser.advertised_urls("initial-advertise-peer-urls", &listen_peer, &peer_tls)?;
        let data_dir = parser.data_dir(&name, profile);
        let advertise_client = parser.advertised_client_urls(&listen_client, &client_tls)?;

        Ok(Self {
            name,
            data_dir,
            client_tls,
            peer_tls,
            listen_client,
            advertise_client,
            listen_peer,
            advertise_peer,
        })
    }

    /// Returns the initial members' peer URLs by name, from discovery or else `--initial-cluster`.
    ///
    /// Discovery through another store blocks until all of these members have registered there.
    fn discover_or_parse_initial_cluster(
        &self,
        parser: &RawFlagValueParser<'_>,
    ) -> Result<BTreeMap<String, Vec<MemberUrl>>> {
        let discovered = parser.register_and_discover_members(
            &self.name,
            &self.advertise_peer,
            &self.data_dir,
        )?;
        match discovered {
            Some(members) => Ok(members),
            None => parser.parse_initial_cluster(&self.name, &self.advertise_peer),
        }
    }
}

/// Replaces each port 0 in `urls` with the port of the listen URL at the same position.
fn fill_in_zero_ports(urls: &mut [MemberUrl], listen_urls: &[MemberUrl]) {
    for (url, listen_url) in urls.iter_mut().zip(listen_urls) {
        if url.port == 0 {
            url.port = listen_url.port;
        }
    }
}

impl MemberTlsConfig {
    pub fn is_enabled(&self) -> bool {
        self.cert.is_some() || self.self_signed_days.is_some()
    }
}
