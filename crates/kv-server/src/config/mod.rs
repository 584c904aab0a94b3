//! How a member is to run: what the flags say, checked.

mod discovery;
pub mod file;

mod flag_parser;
mod url;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use url::MemberUrl;
pub(super) use url::parse_tcp_and_unix_urls;

use super::auth::JwtTokenProvider;
use super::tls::TlsVersionsAndCiphers;
use flag_parser::RawFlagValueParser;
use netpipe_base::{Error, Result, ResultExt as _};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlagDefaultsProfile {
    /// `etcd`: everything that is not said is as etcd has it.
    Etcd,
    Own {
        host: String,
        state_dir: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialClusterState {
    /// The members of `initial_cluster` begin it.
    New,
    /// They are there already and know of this one.
    Existing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompactionPolicy {
    Off,
    /// Revisions older than this.
    Periodic(Duration),
    /// Revisions further back than this number.
    Revisions(i64),
}

/// The files and demands of TLS, of one of the two sides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberTlsConfig {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// The certificate to show as a client, if another.
    pub client_cert: Option<PathBuf>,
    pub client_key: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
    pub client_auth: bool,
    /// The common names that a client's certificate may have; empty: any.
    pub allowed_names: Vec<String>,
    /// The host names of which a client's certificate must have one; empty: any.
    pub allowed_hosts: Vec<String>,
    /// Make a certificate at start, good for so many days.
    pub auto: Option<u32>,
}

#[derive(Debug, Clone)]
pub struct MemberConfig {
    pub name: String,
    pub data_dir: PathBuf,
    pub log_dir: Option<PathBuf>,
    /// The state directory whose own store is taken over, and where the host's netpipe finds the
    /// server; none of a server that has its data elsewhere.
    pub local: Option<PathBuf>,
    /// The state directory of the host, also if the data is elsewhere; none as etcd.
    pub state_dir: Option<PathBuf>,
    pub listen_client: Vec<MemberUrl>,
    pub advertise_client: Vec<MemberUrl>,
    pub listen_peer: Vec<MemberUrl>,
    pub advertise_peer: Vec<MemberUrl>,
    pub listen_metrics: Vec<MemberUrl>,
    pub initial_cluster: BTreeMap<String, Vec<MemberUrl>>,
    /// Whether these were found in the DNS, which knows their URLs and not their names.
    pub by_srv: bool,
    /// The text from which the ids are made.
    pub token: String,
    pub bootstrap: InitialClusterState,
    /// Listen beyond this host without TLS.
    pub insecure: bool,
    pub force_new_cluster: bool,
    pub client_tls: MemberTlsConfig,
    pub peer_tls: MemberTlsConfig,
    pub tls_terms: TlsVersionsAndCiphers,
    /// The origins whose pages may read answers; `*` is all.
    pub origins: Vec<String>,
    /// The names by which clients may call this host without TLS; `*` is all.
    pub hosts: Vec<String>,
    pub heartbeat: Duration,
    /// After how long without one an election begins, at the least.
    pub election: Duration,
    pub pre_vote: bool,
    /// After how many entries the log is cut.
    pub snapshot_count: u64,
    /// How many entries stay for members that are a little behind.
    pub catch_up: u64,
    /// How large the state may be; 0 is etcd's default of 2 GiB.
    pub quota: u64,
    pub max_txn_ops: usize,
    pub max_request: usize,
    pub max_streams: u32,
    /// How often a silent client is pinged; zero is never.
    pub keepalive: Duration,
    pub keepalive_timeout: Duration,
    /// How often a watch without events hears of progress.
    pub watch_progress: Duration,
    pub compaction: AutoCompactionPolicy,
    /// How often the leader compares the members' states; zero is never.
    pub corrupt_check: Duration,
    pub initial_corrupt_check: bool,
    /// The signer of tokens; none if they are random.
    pub signer: Option<Arc<JwtTokenProvider>>,
    pub auth_token_ttl: Duration,
    pub bcrypt_cost: u32,
    /// Refuse changes of members that would lose the majority.
    pub strict_reconfig: bool,
    pub max_learners: usize,
    /// Whether a client's certificate must name a user for as long as the client is connected.
    pub known_users_only: bool,
    /// The most data in a TCP segment; 0 for no limit.
    pub max_segment: u32,
    /// The log level, in the words of tracing; none if it is not set.
    pub log_level: Option<&'static str>,
    pub as_etcd: bool,
    /// Warnings about flags without effect, a line each.
    pub notes: Vec<String>,
}

/// How large a request may be made: it is held in memory several times.
const MAX_REQUEST_LIMIT_BYTES: usize = 16 << 20;

/// Values of flags by etcd's names, as they were given.
pub type RawFlags = BTreeMap<&'static str, String>;

impl MemberConfig {
    /// Makes sense of the flags that were given, or of the file that they name, which etcd reads in
    /// place of all others.
    pub fn load_and_discover(given: &RawFlags, style: &FlagDefaultsProfile) -> Result<Self> {
        let Some(path) = given.get("config-file").filter(|path| !path.is_empty()) else {
            return Self::parse_flags_and_discover(given, style);
        };
        let cannot = || format!("cannot read `{path}`");
        let bytes = netpipe_base::file::read_first_bytes(path, file::MAX_CONFIG_FILE_BYTES)
            .or_fail_with(cannot)?;
        let text = String::from_utf8(bytes).or_fail_with(cannot)?;
        let mut given =
            file::parse_etcd_yaml_to_flags(&text).map_err(|error| error.with_prefix(&cannot()))?;
        given.remove("config-file");
        Self::parse_flags_and_discover(&given, style)
    }

    fn parse_flags_and_discover(given: &RawFlags, style: &FlagDefaultsProfile) -> Result<Self> {
        let of = RawFlagValueParser { given };
        let days = of.self_signed_validity_days()?;
        let client_tls = of.parse_tls_config("", days)?;
        let peer_tls = of.parse_tls_config("peer-", days)?;
        let listen_client = of.parse_client_urls("listen-client-urls", client_tls.is_enabled())?;
        let listen_peer = of.parse_urls("listen-peer-urls", peer_tls.is_enabled())?;
        let name = of.member_name(style)?;
        let advertise_peer =
            of.advertised_urls("initial-advertise-peer-urls", &listen_peer, &peer_tls)?;
        let config = Self {
            data_dir: of.data_dir(&name, style),
            log_dir: of.parse_path("wal-dir"),
            advertise_client: of.advertised_client_urls(&listen_client, &client_tls)?,
            by_srv: !of.value_or_default("discovery-srv").is_empty(),
            initial_cluster: match of.register_and_discover_members(
                &name,
                &advertise_peer,
                &of.data_dir(&name, style),
            )? {
                Some(found) => found,
                None => of.parse_initial_cluster(&name, &advertise_peer)?,
            },
            listen_metrics: of.parse_urls("listen-metrics-urls", client_tls.is_enabled())?,
            listen_client,
            listen_peer,
            advertise_peer,
            name,
            token: of.value_or_default("initial-cluster-token").into(),
            bootstrap: of.parse_initial_cluster_state()?,
            insecure: of.parse_bool("insecure")?,
            force_new_cluster: of.parse_bool("force-new-cluster")?,
            client_tls,
            peer_tls,
            tls_terms: of.parse_tls_policy()?,
            origins: of.cors_origins(style),
            hosts: of.parse_list("host-whitelist"),
            heartbeat: Duration::from_millis(of.parse_number("heartbeat-interval")?),
            election: Duration::from_millis(of.parse_number("election-timeout")?),
            pre_vote: of.parse_bool("pre-vote")?,
            snapshot_count: of.parse_number("snapshot-count")?,
            catch_up: of.parse_number("snapshot-catchup-entries")?,
            quota: of.parse_quota()?,
            max_txn_ops: of.parse_number("max-txn-ops")?,
            max_request: of.parse_number("max-request-bytes")?,
            max_streams: of.parse_number("max-concurrent-streams")?,
            keepalive: of.parse_duration("grpc-keepalive-interval")?,
            keepalive_timeout: of.parse_duration("grpc-keepalive-timeout")?,
            watch_progress: of.watch_progress_interval()?,
            compaction: of.parse_auto_compaction()?,
            corrupt_check: of.parse_duration("corrupt-check-time")?,
            initial_corrupt_check: of.parse_bool("initial-corrupt-check")?,
            signer: JwtTokenProvider::from_auth_token_flag(of.value_or_default("auth-token"))?,
            auth_token_ttl: Duration::from_secs(of.parse_number("auth-token-ttl")?),
            bcrypt_cost: of.parse_number("bcrypt-cost")?,
            strict_reconfig: of.parse_bool("strict-reconfig-check")?,
            max_learners: of.parse_number("max-learners")?,
            known_users_only: of.parse_bool("known-users-only")?,
            max_segment: of.parse_number("max-segment-size")?,
            log_level: of.log_level()?,
            as_etcd: *style == FlagDefaultsProfile::Etcd,
            local: match style {
                FlagDefaultsProfile::Own { state_dir, .. }
                    if of.parse_path("data-dir").is_none() =>
                {
                    Some(state_dir.clone())
                }
                _ => None,
            },
            state_dir: match style {
                FlagDefaultsProfile::Own { state_dir, .. } => Some(state_dir.clone()),
                FlagDefaultsProfile::Etcd => None,
            },
            notes: of.ignored_flag_warnings(),
        };
        config.validate()
    }

    /// Takes over the ports that the kernel chose, where it was to choose, from where the member
    /// listens: into what it advertises, and what it says of itself to begin with.
    pub(super) fn fill_in_bound_ports(&mut self) {
        let name = |urls: &mut [MemberUrl], listens: &[MemberUrl]| {
            for (url, listens) in urls.iter_mut().zip(listens) {
                if url.port == 0 {
                    url.port = listens.port;
                }
            }
        };
        name(&mut self.advertise_client, &self.listen_client);
        name(&mut self.advertise_peer, &self.listen_peer);
        if let Some(own) = self.initial_cluster.get_mut(&self.name) {
            name(own, &self.listen_peer);
        }
    }

    fn validate(self) -> Result<Self> {
        let beat = self.heartbeat.as_millis();
        let election = self.election.as_millis();
        // etcd's own bounds (`Config.Validate`): it wants five heartbeats in a time-out.
        if beat == 0 || election < 5 * beat || election > 50_000 {
            return Err(Error::usage(format!(
                "--election-timeout[{election}ms] should be at least as 5 times as \
                 --heartbeat-interval[{beat}ms], which is not 0, and at most 50000ms"
            )));
        }
        if self.snapshot_count == 0 {
            return Err(Error::usage("--snapshot-count has to be at least 1"));
        }
        if self.max_request > MAX_REQUEST_LIMIT_BYTES {
            return Err(Error::usage(format!(
                "--max-request-bytes has to be at most {MAX_REQUEST_LIMIT_BYTES}"
            )));
        }
        if !(4..=31).contains(&self.bcrypt_cost) {
            return Err(Error::usage("--bcrypt-cost has to be from 4 to 31"));
        }
        if self.listen_client.is_empty() || self.listen_peer.is_empty() {
            return Err(Error::usage("there is no URL to listen on"));
        }
        Ok(self)
    }
}

impl MemberTlsConfig {
    /// Whether there is a certificate, or one is to be made.
    pub fn is_enabled(&self) -> bool {
        self.cert.is_some() || self.auto.is_some()
    }
}
