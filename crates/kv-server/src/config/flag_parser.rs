//! Parses the flag values of `netpipe kv serve` into typed settings.
//!
//! A parameter called `name` is etcd's flag name without the leading dashes. A flag that is unset
//! or empty has its default.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::{
    AutoCompactionPolicy, FlagDefaultsProfile, InitialClusterState, MemberTlsConfig, MemberUrl,
    RawFlags, url,
};
use crate::tls::TlsHandshakePolicy;
use netpipe_base::{Error, Result, duration, escape_and_truncate};
use netpipe_store::server_flags;

pub(super) struct RawFlagValueParser<'a> {
    pub(super) flags: &'a RawFlags,
}

impl RawFlagValueParser<'_> {
    /// Returns the flag's value, or `None` if the flag is unset or empty.
    fn flag_value_if_set(&self, name: &str) -> Option<&str> {
        self.flags.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub(super) fn value_or_default(&self, name: &str) -> &str {
        let default = || server_flags::find_flag_definition(name).map_or("", |flag| flag.default);
        self.flag_value_if_set(name).unwrap_or_else(default)
    }

    fn invalid_value_error(name: &str, value: &str, reason: &str) -> Error {
        let display_name = server_flags::find_flag_definition(name)
            .map_or_else(|| name.to_owned(), |flag| flag.display_name().to_owned());
        Error::usage(format!("--{display_name}: `{}` {reason}", escape_and_truncate(value)))
    }

    pub(super) fn parse_number<T: FromStr>(&self, name: &str) -> Result<T> {
        let value = self.value_or_default(name);
        value.parse().map_err(|_| Self::invalid_value_error(name, value, "is not a valid number"))
    }

    /// Parses `--quota-backend-bytes`. As in etcd, a negative value means unlimited.
    pub(super) fn parse_quota(&self) -> Result<u64> {
        let bytes: i64 = self.parse_number("quota-backend-bytes")?;
        if bytes < 0 {
            return Ok(u64::MAX);
        }
        Ok(bytes.unsigned_abs())
    }

    pub(super) fn parse_duration(&self, name: &str) -> Result<Duration> {
        let value = self.value_or_default(name);
        duration::parse(value).ok_or_else(|| {
            Self::invalid_value_error(name, value, "is not a duration such as 300ms, 10m or 1h30m")
        })
    }

    pub(super) fn parse_bool(&self, name: &str) -> Result<bool> {
        match self.value_or_default(name) {
            // The spellings that Go's `strconv.ParseBool` accepts.
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            value => Err(Self::invalid_value_error(name, value, "is neither true nor false")),
        }
    }

    pub(super) fn parse_urls(&self, name: &str, tls: bool) -> Result<Vec<MemberUrl>> {
        url::parse_url_list(self.value_or_default(name), tls)
    }

    pub(super) fn parse_client_urls(&self, name: &str, tls: bool) -> Result<Vec<MemberUrl>> {
        url::parse_tcp_and_unix_urls(self.value_or_default(name), tls)
    }

    /// Returns the URLs to advertise to clients. By default these are the listen URLs, with Unix
    /// sockets included only if there is no TCP URL.
    pub(super) fn advertised_client_urls(
        &self,
        listen_urls: &[MemberUrl],
        tls: &MemberTlsConfig,
    ) -> Result<Vec<MemberUrl>> {
        if let Some(urls) = self.flag_value_if_set("advertise-client-urls") {
            return url::parse_tcp_and_unix_urls(urls, tls.is_enabled());
        }

        let tcp_urls: Vec<_> =
            listen_urls.iter().filter(|url| url.socket_path().is_none()).cloned().collect();
        if tcp_urls.is_empty() {
            return Ok(listen_urls.to_vec());
        }
        Ok(tcp_urls)
    }

    pub(super) fn parse_path(&self, name: &str) -> Option<PathBuf> {
        self.flag_value_if_set(name).map(PathBuf::from)
    }

    pub(super) fn parse_list(&self, name: &str) -> Vec<String> {
        self.value_or_default(name)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(Into::into)
            .collect()
    }

    /// Returns the validity of a self-signed certificate, in days.
    pub(super) fn self_signed_validity_days(&self) -> Result<u32> {
        let name = "self-signed-cert-validity";
        match self.parse_number(name)? {
            years @ 1..=100 => Ok(365 * years),
            _ => Err(Self::invalid_value_error(
                name,
                self.value_or_default(name),
                "is not 1 to 100 years",
            )),
        }
    }

    pub(super) fn log_level(&self) -> Result<Option<&'static str>> {
        let filter = match self.flag_value_if_set("log-level").unwrap_or("warn") {
            "debug" => "debug",
            "info" => "info",
            "warn" => "warn",
            "error" => "error",
            // `tracing` has no level above `error`, so etcd's higher levels turn logging off.
            "dpanic" | "panic" | "fatal" => "off",
            _ => {
                let value = self.value_or_default("log-level");
                return Err(Self::invalid_value_error("log-level", value, "is not a log level"));
            }
        };
        Ok(Some(filter))
    }

    /// Returns the interval of progress notifications on an idle watch. As in etcd, 0 means 10
    /// minutes, and the minimum is 100 ms (`v3rpc.NewWatchServer`).
    pub(super) fn watch_progress_interval(&self) -> Result<Duration> {
        let interval = self.parse_duration("watch-progress-notify-interval")?;
        Ok(match interval {
            Duration::ZERO => Duration::from_secs(600),
            interval => interval.max(Duration::from_millis(100)),
        })
    }

    pub(super) fn parse_tls_policy(&self) -> Result<TlsHandshakePolicy> {
        let min_version = self.value_or_default("tls-min-version");
        let max_version = self.value_or_default("tls-max-version");
        TlsHandshakePolicy::new(min_version, max_version, &self.parse_list("cipher-suites"))
    }

    /// Returns the allowed CORS origins. etcd allows all by default; netpipe allows none, because
    /// otherwise any page in a browser on this host could use the store.
    pub(super) fn cors_origins(&self, profile: &FlagDefaultsProfile) -> Vec<String> {
        match (self.flag_value_if_set("cors"), profile) {
            (None, FlagDefaultsProfile::Netpipe { .. }) => Vec::new(),
            _ => self.parse_list("cors"),
        }
    }

    /// Parses the TLS flags for clients (`flag_prefix` is empty) or for peers (`peer-`).
    pub(super) fn parse_tls_config(
        &self,
        flag_prefix: &str,
        self_signed_days: u32,
    ) -> Result<MemberTlsConfig> {
        let file = |name: &str| self.parse_path(&format!("{flag_prefix}{name}"));
        let is_for_peers = !flag_prefix.is_empty();
        let (hosts_flag, crl_flag) = if is_for_peers {
            ("peer-cert-allowed-hostname", "peer-crl-file")
        } else {
            ("client-cert-allowed-hostname", "client-crl-file")
        };

        Ok(MemberTlsConfig {
            cert: file("cert-file"),
            key: file("key-file"),
            client_cert: file("client-cert-file"),
            client_key: file("client-key-file"),
            ca: file("trusted-ca-file"),
            crl: self.parse_path(crl_flag),
            client_auth: self.parse_bool(&format!("{flag_prefix}client-cert-auth"))?,
            allowed_names: if is_for_peers {
                self.parse_list("peer-cert-allowed-cn")
            } else {
                Vec::new()
            },
            allowed_hosts: self.parse_list(hosts_flag),
            self_signed_days: self
                .parse_bool(&format!("{flag_prefix}auto-tls"))?
                .then_some(self_signed_days),
        })
    }

    pub(super) fn member_name(&self, profile: &FlagDefaultsProfile) -> Result<String> {
        let name = match (self.flag_value_if_set("name"), profile) {
            (Some(name), _) => name,
            (None, FlagDefaultsProfile::Etcd) => "default",
            (None, FlagDefaultsProfile::Netpipe { host, .. }) => host,
        };

        // A name has to fit into `--initial-cluster NAME=URL,…` and into the directory name
        // `NAME.etcd`.
        if name.len() > url::MAX_HOST_NAME_LEN
            || name.contains(['=', ',', '/'])
            || name.contains(char::is_control)
        {
            return Err(Self::invalid_value_error("name", name, "is not a member's name"));
        }
        Ok(name.into())
    }

    pub(super) fn data_dir(&self, member_name: &str, profile: &FlagDefaultsProfile) -> PathBuf {
        match (self.parse_path("data-dir"), profile) {
            (Some(path), _) => path,
            (None, FlagDefaultsProfile::Etcd) => format!("{member_name}.etcd").into(),
            (None, FlagDefaultsProfile::Netpipe { state_dir, .. }) => state_dir.join("cluster"),
        }
    }

    pub(super) fn advertised_urls(
        &self,
        name: &str,
        listen_urls: &[MemberUrl],
        tls: &MemberTlsConfig,
    ) -> Result<Vec<MemberUrl>> {
        match self.flag_value_if_set(name) {
            Some(urls) => url::parse_url_list(urls, tls.is_enabled()),
            None => Ok(listen_urls.to_vec()),
        }
    }

    /// Parses `--initial-cluster` into peer URLs by member name. Without the flag, this member is
    /// the only member.
    pub(super) fn parse_initial_cluster(
        &self,
        own_name: &str,
        own_urls: &[MemberUrl],
    ) -> Result<BTreeMap<String, Vec<MemberUrl>>> {
        let Some(text) = self.flag_value_if_set("initial-cluster") else {
            return Ok(BTreeMap::from([(own_name.into(), own_urls.to_vec())]));
        };

        let mut members: BTreeMap<String, Vec<MemberUrl>> = BTreeMap::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, url) = part.split_once('=').ok_or_else(|| {
                Self::invalid_value_error("initial-cluster", part, "is not of the form NAME=URL")
            })?;
            // A member with several peer URLs is listed once for each of them.
            members.entry(name.into()).or_default().push(url.parse()?);
        }
        Ok(members)
    }

    pub(super) fn parse_initial_cluster_state(&self) -> Result<InitialClusterState> {
        match self.value_or_default("initial-cluster-state") {
            "new" => Ok(InitialClusterState::New),
            "existing" => Ok(InitialClusterState::Existing),
            value => Err(Self::invalid_value_error(
                "initial-cluster-state",
                value,
                "is neither new nor existing",
            )),
        }
    }

    pub(super) fn parse_auto_compaction(&self) -> Result<AutoCompactionPolicy> {
        let name = "auto-compaction-retention";
        let retention = self.value_or_default(name);
        let invalid_retention_error =
            || Self::invalid_value_error(name, retention, "is not a retention");

        if retention == "0" {
            return Ok(AutoCompactionPolicy::Off);
        }
        match self.value_or_default("auto-compaction-mode") {
            "periodic" => {
                // A number without a unit means hours.
                let period = match retention.parse::<u32>() {
                    Ok(hours) => Duration::from_hours(hours.into()),
                    Err(_) => duration::parse(retention).ok_or_else(invalid_retention_error)?,
                };
                Ok(AutoCompactionPolicy::Periodic(period))
            }
            "revision" => Ok(AutoCompactionPolicy::Revisions(
                retention.parse().map_err(|_| invalid_retention_error())?,
            )),
            mode => Err(Self::invalid_value_error(
                "auto-compaction-mode",
                mode,
                "is neither periodic nor revision",
            )),
        }
    }

    /// Returns a warning for each etcd flag that has no effect in netpipe but was set to a
    /// non-default value.
    pub(super) fn ignored_flag_warnings(&self) -> Vec<String> {
        let is_overridden = |flag: &&server_flags::ServerFlagDefinition| {
            self.flag_value_if_set(flag.name).is_some_and(|value| value != flag.default)
        };
        server_flags::FLAGS
            .iter()
            .filter(|flag| flag.support == server_flags::EtcdFlagSupport::Ignored)
            .filter(is_overridden)
            .map(|flag| format!("--{} has no effect here", flag.name))
            .collect()
    }
}
