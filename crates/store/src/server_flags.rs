//! The flags of a server: etcd's (`server/etcdmain/help.go` of 3.4 to 3.7), with netpipe's own
//! shorter names for the ones that everybody needs.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value, with its placeholder in the help.
    Value(&'static str),
    /// Nothing, or `=true` or `=false`.
    Switch,
}

/// The effect of an etcd flag on netpipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// The same effect as in etcd.
    Meant,
    /// No effect: netpipe lacks the feature, and warns about a value other than the default.
    Ignored,
}

#[derive(Debug, Clone, Copy)]
pub struct Flag {
    /// The name in etcd.
    pub name: &'static str,
    /// The name in netpipe's help, if it differs.
    pub own: Option<&'static str>,
    pub kind: Kind,
    pub default: &'static str,
    pub meaning: Use,
    /// The help text; empty for flags that the help does not list.
    pub help: &'static str,
}

impl Flag {
    /// The same flag with a shorter name in netpipe.
    const fn or(mut self, own: &'static str) -> Self {
        self.own = Some(own);
        self
    }

    /// The name in netpipe's help.
    pub fn shown(&self) -> &'static str {
        self.own.unwrap_or(self.name)
    }

    /// The environment variable for the flag (etcd: `flags.FlagToEnv`).
    pub fn variable(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }
}

/// Finds a flag by either name; etcd 3.6 took `experimental-` off many.
pub fn find(name: &str) -> Option<&'static Flag> {
    let plain = name.strip_prefix("experimental-").unwrap_or(name);
    let named = |wanted: &str| {
        FLAGS
            .iter()
            .find(|flag| flag.name == wanted || flag.own == Some(wanted))
    };
    named(name).or_else(|| named(plain))
}

const fn value(
    name: &'static str,
    word: &'static str,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        own: None,
        kind: Kind::Value(word),
        default,
        meaning: Use::Meant,
        help,
    }
}

const fn switch(name: &'static str, default: &'static str, help: &'static str) -> Flag {
    Flag {
        name,
        own: None,
        kind: Kind::Switch,
        default,
        meaning: Use::Meant,
        help,
    }
}

const fn known(name: &'static str, default: &'static str) -> Flag {
    value(name, "VALUE", default, "")
}

const fn ignored(name: &'static str, default: &'static str) -> Flag {
    Flag {
        meaning: Use::Ignored,
        ..known(name, default)
    }
}

const fn ignored_switch(name: &'static str, default: &'static str) -> Flag {
    Flag {
        meaning: Use::Ignored,
        ..switch(name, default, "")
    }
}

/// All flags, in the order of the help.
#[rustfmt::skip]
pub const FLAGS: &[Flag] = &[
    value("name", "NAME", "default", "The name of this member [default: the host's name]"),
    value("data-dir", "DIR", "", "The data directory, with log and state [default: STATE_DIR/cluster]"),
    value("wal-dir", "DIR", "",
        "The directory of the write-ahead log, such as one on a separate disk [default: in --data-dir]"),
    value("listen-client-urls", "URLS", "http://localhost:2379",
        "The URLs on which clients connect, separated by commas [default: http://localhost:2379]").or("listen-client"),
    value("advertise-client-urls", "URLS", "http://localhost:2379",
        "The URLs that clients learn from the member list [default: as --listen-client]").or("advertise-client"),
    value("listen-peer-urls", "URLS", "http://localhost:2380",
        "The URLs on which other members connect [default: http://localhost:2380]").or("listen-peer"),
    value("initial-advertise-peer-urls", "URLS", "http://localhost:2380",
        "The URLs at which other members reach this member [default: as --listen-peer]").or("advertise-peer"),
    value("initial-cluster", "NAME=URL,…", "default=http://localhost:2380",
        "The first members of the cluster, each with its peer URL [default: only this one]"),
    value("discovery", "URL", "",
        "Find the first members at another store, in place of --initial-cluster: `netpipe kv discovery new` prints the URL"),
    value("discovery-srv", "DOMAIN", "",
        "Find the first members in the DNS: SRV records of _etcd-server._tcp, or _etcd-server-ssl._tcp with TLS"),
    value("initial-cluster-token", "TOKEN", "etcd-cluster",
        "A token from which the cluster and member IDs are derived; must differ between clusters [default: etcd-cluster]"),
    value("initial-cluster-state", "STATE", "new",
        "new: start a new cluster; existing: join --initial-cluster after `member add` there [default: new]"),
    switch("insecure", "false",
        "Accept connections from other hosts without TLS; anyone who reaches the port can read and write everything"),
    switch("force-new-cluster", "false",
        "Start a new cluster of this member alone with its existing data, after the majority is permanently lost"),
    value("config-file", "FILE", "",
        "Read all options from an etcd YAML file, and ignore the other options and the environment"),
    value("cert-file", "FILE", "", "The server certificate for clients"),
    value("key-file", "FILE", "", "The private key of --cert-file"),
    value("trusted-ca-file", "FILE", "", "The CA certificates that sign client certificates"),
    switch("client-cert-auth", "false", "Refuse clients without a certificate"),
    value("peer-cert-file", "FILE", "",
        "The certificate for connections between members, as server and as client"),
    value("peer-key-file", "FILE", "", "The private key of --peer-cert-file"),
    value("peer-trusted-ca-file", "FILE", "", "The CA certificates that sign the members' certificates"),
    switch("peer-client-cert-auth", "false", "Refuse members without a certificate"),
    value("heartbeat-interval", "MS", "100", "The time between the leader's heartbeats [default: 100]"),
    value("election-timeout", "MS", "1000",
        "The time without a heartbeat after which a member starts an election [default: 1000]"),
    value("snapshot-count", "COUNT", "10000",
        "The number of changes after which a snapshot replaces the log [default: 10000]"),
    value("quota-backend-bytes", "BYTES", "0",
        "The size of the database above which writes are refused; 0: 2 GiB [default: 0]"),
    value("max-txn-ops", "COUNT", "128", "The maximum number of operations in a transaction [default: 128]"),
    value("max-request-bytes", "BYTES", "1572864", "The maximum size of a request [default: 1572864]"),
    value("auto-compaction-mode", "MODE", "periodic", "The unit of --auto-compaction-retention: periodic or revision [default: periodic]"),
    value("auto-compaction-retention", "LENGTH", "0",
        "The history to keep: a duration (in hours without a unit) or a number of revisions; 0: all [default: 0]"),
    value("corrupt-check-time", "DURATION", "0s",
        "The time between the leader's checks that all members have the same data; 0s: no checks [default: 0s]"),
    switch("initial-corrupt-check", "false",
        "Refuse to start if the data differ from the other members' [default: false]"),
    value("auth-token", "TYPE", "simple",
        "The type of authentication tokens: simple, or jwt,sign-method=RS256,priv-key=FILE,… as for etcd [default: simple]"),
    value("auth-token-ttl", "SECONDS", "300", "The time after which an unused token expires [default: 300]"),
    value("bcrypt-cost", "COST", "10", "The bcrypt cost of password hashes, 4 to 31 [default: 10]"),
    switch("strict-reconfig-check", "true",
        "Refuse membership changes that would lose the majority [default: true]"),
    switch("pre-vote", "true",
        "Ask the other members before an election, so that a reconnected member does not depose the leader [default: true]"),
    value("max-segment-size", "BYTES", "0",
        "The maximum TCP segment size, for paths that silently drop large packets [default: 0, as the path allows]"),
    switch("known-users-only", "false",
        "With authentication on, close the connections and watches of a client whose certificate names no user [default: false]"),
    value("max-learners", "COUNT", "1", "The maximum number of learners [default: 1]"),
    value("listen-metrics-urls", "URLS", "",
        "Additional URLs for /metrics and /health").or("listen-metrics"),
    value("log-level", "LEVEL", "info",
        "The level of messages on stderr: debug, info, warn or error [default: warn]"),
    known("max-concurrent-streams", "4294967295"),
    known("grpc-keepalive-interval", "2h"),
    known("grpc-keepalive-timeout", "20s"),
    known("watch-progress-notify-interval", "10m"),
    known("snapshot-catchup-entries", "5000"),
    known("client-cert-file", ""),
    known("client-key-file", ""),
    known("client-crl-file", ""),
    known("client-cert-allowed-hostname", ""),
    switch("auto-tls", "false", ""),
    known("peer-client-cert-file", ""),
    known("peer-client-key-file", ""),
    known("peer-crl-file", ""),
    known("peer-cert-allowed-cn", ""),
    known("peer-cert-allowed-hostname", ""),
    switch("peer-auto-tls", "false", ""),
    known("self-signed-cert-validity", "1"),
    known("tls-min-version", "TLS1.2"),
    known("tls-max-version", ""),
    known("cipher-suites", ""),
    known("cors", "*"),
    known("host-whitelist", "*"),
    known("discovery-srv-name", ""),
    known("discovery-token", ""),
    known("discovery-endpoints", ""),
    ignored("discovery-fallback", "exit"),
    ignored("discovery-proxy", ""),
    ignored("discovery-dial-timeout", "2s"),
    ignored("discovery-request-timeout", "5s"),
    ignored("discovery-keepalive-time", "2s"),
    ignored("discovery-keepalive-timeout", "6s"),
    ignored_switch("discovery-insecure-transport", "true"),
    ignored_switch("discovery-insecure-skip-tls-verify", "false"),
    known("discovery-cert", ""),
    known("discovery-key", ""),
    known("discovery-cacert", ""),
    known("discovery-user", ""),
    known("discovery-password", ""),
    ignored("max-snapshots", "5"),
    ignored("max-wals", "5"),
    ignored_switch("memory-mlock", "false"),
    ignored_switch("initial-election-tick-advance", "true"),
    ignored("backend-bbolt-freelist-type", "map"),
    ignored("backend-batch-interval", ""),
    ignored("backend-batch-limit", "0"),
    ignored_switch("socket-reuse-port", "false"),
    ignored_switch("socket-reuse-address", "false"),
    ignored_switch("enable-grpc-gateway", "true"),
    ignored("raft-read-timeout", "5s"),
    ignored("raft-write-timeout", "5s"),
    ignored("feature-gates", ""),
    ignored_switch("peer-skip-client-san-verification", "false"),
    ignored_switch("enable-pprof", "false"),
    ignored("metrics", "basic"),
    ignored("logger", "zap"),
    ignored("log-outputs", "default"),
    ignored("log-format", "json"),
    ignored_switch("enable-log-rotation", "false"),
    ignored("log-rotation-config-json", ""),
    ignored("log-package-levels", ""),
    ignored_switch("debug", "false"),
    ignored_switch("enable-distributed-tracing", "false"),
    ignored("distributed-tracing-address", "localhost:4317"),
    ignored("distributed-tracing-service-name", "etcd"),
    ignored("distributed-tracing-instance-id", ""),
    ignored("distributed-tracing-sampling-rate", "0"),
    ignored("grpc-keepalive-min-time", "5s"),
    ignored("warning-apply-duration", "100ms"),
    ignored("warning-unary-request-duration", "300ms"),
    ignored("listen-client-http-urls", ""),
    ignored_switch("compact-hash-check-enabled", "false"),
    ignored("compact-hash-check-time", "1m"),
    ignored_switch("enable-lease-checkpoint", "false"),
    ignored_switch("enable-lease-checkpoint-persist", "false"),
    ignored("compaction-batch-limit", "1000"),
    ignored("compaction-sleep-interval", "10ms"),
    ignored("downgrade-check-time", "5s"),
    ignored_switch("txn-mode-write-with-shared-buffer", "true"),
    ignored("bootstrap-defrag-threshold-megabytes", "0"),
    ignored_switch("stop-grpc-service-on-defrag", "false"),
    ignored_switch("enable-v2", "false"),
    ignored("enable-v2v3", ""),
    ignored("v2-deprecation", "not-yet"),
    ignored_switch("next-cluster-version-compatible", "false"),
    ignored("proxy", "off"),
    ignored("proxy-failure-wait", "5000"),
    ignored("proxy-refresh-interval", "30000"),
    ignored("proxy-dial-timeout", "1000"),
    ignored("proxy-write-timeout", "5000"),
    ignored("proxy-read-timeout", "0"),
    ignored_switch("unsafe-no-fsync", "false"),
];
