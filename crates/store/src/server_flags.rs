//! The table of the flags of `netpipe kv serve`.
//!
//! The server should start with a command line or configuration that was written for etcd. So the
//! table has all of etcd's flags (`server/etcdmain/help.go`, 3.4 to 3.7), and a few that only
//! netpipe has. Hidden flags work, but are rarely needed. Ignored flags concern features that
//! netpipe lacks.

/// The limit on the file that `--config-file` names.
pub const MAX_CONFIG_FILE_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagValueKind {
    /// The flag takes a value. The string is the value's placeholder in the help.
    Value(&'static str),
    /// A boolean flag (a switch), which may have `=true` or `=false`.
    Switch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EtcdFlagSupport {
    /// The flag has an effect, and for etcd's own flags the same as in etcd.
    Supported,
    /// The flag has no effect, because netpipe lacks the feature. A non-default value causes a
    /// warning.
    Ignored,
}

#[derive(Debug, Clone, Copy)]
pub struct ServerFlagDefinition {
    /// The flag's name in etcd; a few flags, such as `insecure`, exist only in netpipe.
    pub name: &'static str,
    /// netpipe's shorter name for the flag, which the help shows; `None` if it has no alias.
    pub alias: Option<&'static str>,
    pub kind: FlagValueKind,
    /// The default value, normally etcd's. Where the help names another default, as for `name` and
    /// `log-level`, the server's flag parser replaces this value.
    pub default: &'static str,
    pub support: EtcdFlagSupport,
    /// The help text; empty for flags that the help does not list.
    pub help: &'static str,
}

impl ServerFlagDefinition {
    const fn with_alias(mut self, alias: &'static str) -> Self {
        self.alias = Some(alias);
        self
    }

    pub fn display_name(&self) -> &'static str {
        self.alias.unwrap_or(self.name)
    }

    /// Returns the name of the flag's environment variable (etcd: `flags.FlagToEnv`).
    pub fn env_var_name(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

/// Finds a flag by its etcd name or its alias. An `experimental-` prefix, which etcd 3.6 removed
/// from many flags, is optional.
pub fn find_flag_definition(name: &str) -> Option<&'static ServerFlagDefinition> {
    let unprefixed = name.strip_prefix("experimental-").unwrap_or(name);
    let find = |candidate: &str| {
        FLAGS.iter().find(|flag| flag.name == candidate || flag.alias == Some(candidate))
    };
    find(name).or_else(|| find(unprefixed))
}

const fn define_value_flag(
    name: &'static str,
    placeholder: &'static str,
    default: &'static str,
    help: &'static str,
) -> ServerFlagDefinition {
    ServerFlagDefinition {
        name,
        alias: None,
        kind: FlagValueKind::Value(placeholder),
        default,
        support: EtcdFlagSupport::Supported,
        help,
    }
}

/// Defines a switch that the help lists. `default` is `"true"` or `"false"`.
const fn define_bool_flag(
    name: &'static str,
    default: &'static str,
    help: &'static str,
) -> ServerFlagDefinition {
    ServerFlagDefinition {
        name,
        alias: None,
        kind: FlagValueKind::Switch,
        default,
        support: EtcdFlagSupport::Supported,
        help,
    }
}

/// Defines a flag that works, but that the help does not list.
const fn define_hidden_flag(name: &'static str, default: &'static str) -> ServerFlagDefinition {
    // The empty help text is what keeps the flag out of the help.
    define_value_flag(name, "VALUE", default, "")
}

const fn define_hidden_bool_flag(
    name: &'static str,
    default: &'static str,
) -> ServerFlagDefinition {
    define_bool_flag(name, default, "")
}

const fn define_ignored_flag(name: &'static str, default: &'static str) -> ServerFlagDefinition {
    ServerFlagDefinition { support: EtcdFlagSupport::Ignored, ..define_hidden_flag(name, default) }
}

const fn define_ignored_bool_flag(
    name: &'static str,
    default: &'static str,
) -> ServerFlagDefinition {
    ServerFlagDefinition {
        support: EtcdFlagSupport::Ignored,
        ..define_hidden_bool_flag(name, default)
    }
}

/// All flags, in the order of the help. The arguments are the name, the placeholder (only for
/// `define_value_flag`), the default, and the help. An empty default means "not set".
#[rustfmt::skip]
pub const FLAGS: &[ServerFlagDefinition] = &[
    // The member and its URLs.
    define_value_flag("name", "NAME", "default", "The name of this member [default: the host's name]"),
    define_value_flag("data-dir", "DIR", "", "The data directory, with log and state [default: STATE_DIR/cluster]"),
    define_value_flag("wal-dir", "DIR", "",
        "The directory of the write-ahead log, such as one on a separate disk [default: in \
         --data-dir]"),
    define_value_flag("listen-client-urls", "URLS", "http://localhost:2379",
        "The URLs on which clients connect, separated by commas [default: http://localhost:2379]")
        .with_alias("listen-client"),
    define_value_flag("advertise-client-urls", "URLS", "http://localhost:2379",
        "The URLs that clients learn from the member list [default: as --listen-client]")
        .with_alias("advertise-client"),
    define_value_flag("listen-peer-urls", "URLS", "http://localhost:2380",
        "The URLs on which other members connect [default: http://localhost:2380]")
        .with_alias("listen-peer"),
    define_value_flag("initial-advertise-peer-urls", "URLS", "http://localhost:2380",
        "The URLs at which other members reach this member [default: as --listen-peer]")
        .with_alias("advertise-peer"),

    // Starting or joining a cluster.
    define_value_flag("initial-cluster", "NAME=URL,…", "default=http://localhost:2380",
        "The first members of the cluster, each with its peer URL [default: only this one]"),
    define_value_flag("discovery", "URL", "",
        "Find the first members at another store, in place of --initial-cluster: `netpipe kv \
         discovery new` prints the URL"),
    define_value_flag("discovery-srv", "DOMAIN", "",
        "Find the first members in the DNS: SRV records of _etcd-server._tcp, or \
         _etcd-server-ssl._tcp with TLS"),
    define_value_flag("initial-cluster-token", "TOKEN", "etcd-cluster",
        "A token from which the cluster and member IDs are derived; must differ between \
         clusters [default: etcd-cluster]"),
    define_value_flag("initial-cluster-state", "STATE", "new",
        "new: start a new cluster; existing: join --initial-cluster after `member add` there \
         [default: new]"),
    define_bool_flag("insecure", "false",
        "Accept connections from all users, and from other hosts without TLS; anyone who reaches \
         the port can read and write everything"),
    define_bool_flag("force-new-cluster", "false",
        "Start a new cluster of this member alone with its existing data, after the majority is \
         permanently lost"),
    define_value_flag("config-file", "FILE", "",
        "Read all options from an etcd YAML file, and ignore the other options and the \
         environment"),

    // TLS.
    define_value_flag("cert-file", "FILE", "", "The server certificate for clients"),
    define_value_flag("key-file", "FILE", "", "The private key of --cert-file"),
    define_value_flag("trusted-ca-file", "FILE", "", "The CA certificates that sign client certificates"),
    define_bool_flag("client-cert-auth", "false", "Refuse clients without a certificate"),
    define_value_flag("peer-cert-file", "FILE", "",
        "The certificate for connections between members, as server and as client"),
    define_value_flag("peer-key-file", "FILE", "", "The private key of --peer-cert-file"),
    define_value_flag("peer-trusted-ca-file", "FILE", "", "The CA certificates that sign the members' certificates"),
    define_bool_flag("peer-client-cert-auth", "false", "Refuse members without a certificate"),

    // Raft, limits and maintenance.
    define_value_flag("heartbeat-interval", "MS", "100", "The time between the leader's heartbeats [default: 100]"),
    define_value_flag("election-timeout", "MS", "1000",
        "The time without a heartbeat after which a member starts an election [default: 1000]"),
    define_value_flag("snapshot-count", "COUNT", "10000",
        "The number of changes after which a snapshot replaces the log [default: 10000]"),
    define_value_flag("quota-backend-bytes", "BYTES", "0",
        "The size of the database above which writes are refused; 0: 2 GiB [default: 0]"),
    define_value_flag("max-txn-ops", "COUNT", "128", "The maximum number of operations in a transaction [default: 128]"),
    define_value_flag("max-request-bytes", "BYTES", "1572864", "The maximum size of a request [default: 1572864]"),
    define_value_flag("auto-compaction-mode", "MODE", "periodic", "The unit of --auto-compaction-retention: periodic or revision [default: periodic]"),
    define_value_flag("auto-compaction-retention", "LENGTH", "0",
        "The history to keep: a duration (in hours without a unit) or a number of revisions; 0: \
         all [default: 0]"),
    define_value_flag("corrupt-check-time", "DURATION", "0s",
        "The time between the leader's checks that all members have the same data; 0s: no \
         checks [default: 0s]"),
    define_bool_flag("initial-corrupt-check", "false",
        "Refuse to start if the data differ from the other members' [default: false]"),

    // Authentication.
    define_value_flag("auth-token", "TYPE", "simple",
        "The type of authentication tokens: simple, or jwt,sign-method=RS256,priv-key=FILE,… as \
         for etcd [default: simple]"),
    define_value_flag("auth-token-ttl", "SECONDS", "300", "The time after which an unused token expires [default: 300]"),
    define_value_flag("bcrypt-cost", "COST", "10", "The bcrypt cost of password hashes, 4 to 31 [default: 10]"),

    // Other listed flags.
    define_bool_flag("strict-reconfig-check", "true",
        "Refuse membership changes that would lose the majority [default: true]"),
    define_bool_flag("pre-vote", "true",
        "Ask the other members before an election, so that a reconnected member does not depose \
         the leader [default: true]"),
    define_value_flag("max-segment-size", "BYTES", "0",
        "The maximum TCP segment size, for paths that silently drop large packets [default: 0, \
         as the path allows]"),
    define_bool_flag("known-users-only", "false",
        "With authentication on, close the connections and watches of a client whose \
         certificate names no user [default: false]"),
    define_value_flag("max-learners", "COUNT", "1", "The maximum number of learners [default: 1]"),
    define_value_flag("listen-metrics-urls", "URLS", "",
        "Additional URLs for /metrics and /health")
        .with_alias("listen-metrics"),
    define_value_flag("log-level", "LEVEL", "info",
        "The level of messages on stderr: debug, info, warn or error [default: warn]"),

    // The remaining flags are not in the help. The first group tunes connections, watches and the
    // log. 4294967295 is `u32::MAX`.
    define_hidden_flag("max-concurrent-streams", "4294967295"),
    define_hidden_flag("grpc-keepalive-interval", "2h"),
    define_hidden_flag("grpc-keepalive-timeout", "20s"),
    define_hidden_flag("watch-progress-notify-interval", "10m"),
    define_hidden_flag("snapshot-catchup-entries", "5000"),

    // TLS details and HTTP access.
    define_hidden_flag("client-cert-file", ""),
    define_hidden_flag("client-key-file", ""),
    define_hidden_flag("client-crl-file", ""),
    define_hidden_flag("client-cert-allowed-hostname", ""),
    define_hidden_bool_flag("auto-tls", "false"),
    define_hidden_flag("peer-client-cert-file", ""),
    define_hidden_flag("peer-client-key-file", ""),
    define_hidden_flag("peer-crl-file", ""),
    define_hidden_flag("peer-cert-allowed-cn", ""),
    define_hidden_flag("peer-cert-allowed-hostname", ""),
    define_hidden_bool_flag("peer-auto-tls", "false"),
    define_hidden_flag("self-signed-cert-validity", "1"),
    define_hidden_flag("tls-min-version", "TLS1.2"),
    define_hidden_flag("tls-max-version", ""),
    define_hidden_flag("cipher-suites", ""),
    define_hidden_flag("cors", "*"),
    define_hidden_flag("host-whitelist", "*"),

    // Discovery.
    define_hidden_flag("discovery-srv-name", ""),
    define_hidden_flag("discovery-token", ""),
    define_hidden_flag("discovery-endpoints", ""),
    define_ignored_flag("discovery-fallback", "exit"),
    define_ignored_flag("discovery-proxy", ""),
    define_ignored_flag("discovery-dial-timeout", "2s"),
    define_ignored_flag("discovery-request-timeout", "5s"),
    define_ignored_flag("discovery-keepalive-time", "2s"),
    define_ignored_flag("discovery-keepalive-timeout", "6s"),
    define_ignored_bool_flag("discovery-insecure-transport", "true"),
    define_ignored_bool_flag("discovery-insecure-skip-tls-verify", "false"),
    define_hidden_flag("discovery-cert", ""),
    define_hidden_flag("discovery-key", ""),
    define_hidden_flag("discovery-cacert", ""),
    define_hidden_flag("discovery-user", ""),
    define_hidden_flag("discovery-password", ""),

    // From here on, all flags are ignored. etcd's storage and transport.
    define_ignored_flag("max-snapshots", "5"),
    define_ignored_flag("max-wals", "5"),
    define_ignored_bool_flag("memory-mlock", "false"),
    define_ignored_bool_flag("initial-election-tick-advance", "true"),
    define_ignored_flag("backend-bbolt-freelist-type", "map"),
    define_ignored_flag("backend-batch-interval", ""),
    define_ignored_flag("backend-batch-limit", "0"),
    define_ignored_bool_flag("socket-reuse-port", "false"),
    define_ignored_bool_flag("socket-reuse-address", "false"),
    define_ignored_bool_flag("enable-grpc-gateway", "true"),
    define_ignored_flag("raft-read-timeout", "5s"),
    define_ignored_flag("raft-write-timeout", "5s"),
    define_ignored_flag("feature-gates", ""),
    define_ignored_bool_flag("peer-skip-client-san-verification", "false"),

    // etcd's profiling, logging and tracing.
    define_ignored_bool_flag("enable-pprof", "false"),
    define_ignored_flag("metrics", "basic"),
    define_ignored_flag("logger", "zap"),
    define_ignored_flag("log-outputs", "default"),
    define_ignored_flag("log-format", "json"),
    define_ignored_bool_flag("enable-log-rotation", "false"),
    define_ignored_flag("log-rotation-config-json", ""),
    define_ignored_flag("log-package-levels", ""),
    define_ignored_bool_flag("debug", "false"),
    define_ignored_bool_flag("enable-distributed-tracing", "false"),
    define_ignored_flag("distributed-tracing-address", "localhost:4317"),
    define_ignored_flag("distributed-tracing-service-name", "etcd"),
    define_ignored_flag("distributed-tracing-instance-id", ""),
    define_ignored_flag("distributed-tracing-sampling-rate", "0"),

    // etcd's other tuning.
    define_ignored_flag("grpc-keepalive-min-time", "5s"),
    define_ignored_flag("warning-apply-duration", "100ms"),
    define_ignored_flag("warning-unary-request-duration", "300ms"),
    define_ignored_flag("listen-client-http-urls", ""),
    define_ignored_bool_flag("compact-hash-check-enabled", "false"),
    define_ignored_flag("compact-hash-check-time", "1m"),
    define_ignored_bool_flag("enable-lease-checkpoint", "false"),
    define_ignored_bool_flag("enable-lease-checkpoint-persist", "false"),
    define_ignored_flag("compaction-batch-limit", "1000"),
    define_ignored_flag("compaction-sleep-interval", "10ms"),
    define_ignored_flag("downgrade-check-time", "5s"),
    define_ignored_bool_flag("txn-mode-write-with-shared-buffer", "true"),
    define_ignored_flag("bootstrap-defrag-threshold-megabytes", "0"),
    define_ignored_bool_flag("stop-grpc-service-on-defrag", "false"),

    // etcd's v2 API and proxy, and its test switches.
    define_ignored_bool_flag("enable-v2", "false"),
    define_ignored_flag("enable-v2v3", ""),
    define_ignored_flag("v2-deprecation", "not-yet"),
    define_ignored_bool_flag("next-cluster-version-compatible", "false"),
    define_ignored_flag("proxy", "off"),
    define_ignored_flag("proxy-failure-wait", "5000"),
    define_ignored_flag("proxy-refresh-interval", "30000"),
    define_ignored_flag("proxy-dial-timeout", "1000"),
    define_ignored_flag("proxy-write-timeout", "5000"),
    define_ignored_flag("proxy-read-timeout", "0"),
    define_ignored_bool_flag("unsafe-no-fsync", "false"),
];
