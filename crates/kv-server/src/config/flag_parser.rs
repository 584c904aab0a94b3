//! The given flags, converted to their values.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::{
    AutoCompactionPolicy, FlagDefaultsProfile, InitialClusterState, MemberTlsConfig, MemberUrl,
    RawFlags, url,
};
use crate::tls::TlsVersionsAndCiphers;
use netpipe_base::{Error, Result, duration, escape_and_truncate};
use netpipe_store::server_flags;

/// The values, with etcd's where none was given.
pub(super) struct RawFlagValueParser<'a> {
    pub(super) given: &'a RawFlags,
}

impl RawFlagValueParser<'_> {
    fn explicit_value(&self, name: &str) -> Option<&str> {
        let value = self.given.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    pub(super) fn value_or_default(&self, name: &str) -> &str {
        let default = || server_flags::find_flag_definition(name).map_or("", |flag| flag.default);
        self.explicit_value(name).unwrap_or_else(default)
    }

    fn invalid_value_error(name: &str, value: &str, why: &str) -> Error {
        let shown_as = server_flags::find_flag_definition(name)
            .map_or_else(|| name.to_owned(), |flag| flag.display_name().to_owned());
        Error::usage(format!(
            "--{shown_as}: `{}` {why}",
            escape_and_truncate(value)
        ))
    }

    pub(super) fn parse_number<T: FromStr>(&self, name: &str) -> Result<T> {
        let value = self.value_or_default(name);
        let number = value.parse();
        number.map_err(|_| Self::invalid_value_error(name, value, "is not a valid number"))
    }

    /// etcd takes a negative quota for none at all.
    pub(super) fn parse_quota(&self) -> Result<u64> {
        let bytes: i64 = self.parse_number("quota-backend-bytes")?;
        Ok(u64::try_from(bytes).unwrap_or(u64::MAX))
    }

    pub(super) fn parse_duration(&self, name: &str) -> Result<Duration> {
        let value = self.value_or_default(name);
        duration::parse(value).ok_or_else(|| {
            Self::invalid_value_error(name, value, "is not a duration such as 300ms, 10m or 1h30m")
        })
    }

    pub(super) fn parse_bool(&self, name: &str) -> Result<bool> {
        match self.value_or_default(name) {
            // As Go's strconv.ParseBool.
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            value => Err(Self::invalid_value_error(
                name,
                value,
                "is neither true nor false",
            )),
        }
    }

    pub(super) fn parse_urls(&self, name: &str, tls: bool) -> Result<Vec<MemberUrl>> {
        url::parse_url_list(self.value_or_default(name), tls)
    }

    pub(super) fn parse_client_urls(&self, name: &str, tls: bool) -> Result<Vec<MemberUrl>> {
        url::parse_tcp_and_unix_urls(self.value_or_default(name), tls)
    }

    /// The URLs that clients are told; a socket is one only if there is nothing for other hosts.
    pub(super) fn advertised_client_urls(
        &self,
        listens: &[MemberUrl],
        tls: &MemberTlsConfig,
    ) -> Result<Vec<MemberUrl>> {
        if let Some(urls) = self.explicit_value("advertise-client-urls") {
            return url::parse_tcp_and_unix_urls(urls, tls.is_enabled());
        }
        let mut urls = listens.to_vec();
        urls.retain(|url| url.socket_path().is_none());
        Ok(if urls.is_empty() {
            listens.to_vec()
        } else {
            urls
        })
    }

    pub(super) fn parse_path(&self, name: &str) -> Option<PathBuf> {
        self.explicit_value(name).map(PathBuf::from)
    }

    pub(super) fn parse_list(&self, name: &str) -> Vec<String> {
        let words = self.value_or_default(name).split(',').map(str::trim);
        words
            .filter(|word| !word.is_empty())
            .map(Into::into)
            .collect()
    }

    /// For how many days a certificate is good that a member makes itself.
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
        let level = self.explicit_value("log-level").unwrap_or("warn");
        let levels = ["debug", "info", "warn", "error"];
        let known = levels.into_iter().find(|known| *known == level);
        // Nothing that is traced is as bad as those.
        let worse = ["dpanic", "panic", "fatal"].contains(&level);
        let level = known.or(worse.then_some("off"));
        let wrong = || {
            Self::invalid_value_error(
                "log-level",
                self.value_or_default("log-level"),
                "is not a log level",
            )
        };
        level.ok_or_else(wrong).map(Some)
    }

    /// How often an idle watch is told how far it is: etcd takes 0 for its default, and nothing
    /// for less than a tenth of a second (`v3rpc.NewWatchServer`).
    pub(super) fn watch_progress_interval(&self) -> Result<Duration> {
        let every = self.parse_duration("watch-progress-notify-interval")?;
        Ok(match every {
            Duration::ZERO => Duration::from_secs(600),
            every => every.max(Duration::from_millis(100)),
        })
    }

    pub(super) fn parse_tls_policy(&self) -> Result<TlsVersionsAndCiphers> {
        let least = self.value_or_default("tls-min-version");
        let most = self.value_or_default("tls-max-version");
        TlsVersionsAndCiphers::new(least, most, &self.parse_list("cipher-suites"))
    }

    /// etcd accepts requests from every web page. netpipe does so only with a flag: otherwise any
    /// page in a browser on this host could use the store.
    pub(super) fn cors_origins(&self, style: &FlagDefaultsProfile) -> Vec<String> {
        match (self.explicit_value("cors"), style) {
            (None, FlagDefaultsProfile::Own { .. }) => Vec::new(),
            _ => self.parse_list("cors"),
        }
    }

    pub(super) fn parse_tls_config(&self, side: &str, own_days: u32) -> Result<MemberTlsConfig> {
        let file = |name: &str| self.parse_path(&format!("{side}{name}"));
        let (hosts, crl) = match side {
            "" => ("client-cert-allowed-hostname", "client-crl-file"),
            _ => ("peer-cert-allowed-hostname", "peer-crl-file"),
        };
        Ok(MemberTlsConfig {
            cert: file("cert-file"),
            key: file("key-file"),
            client_cert: file("client-cert-file"),
            client_key: file("client-key-file"),
            ca: file("trusted-ca-file"),
            crl: self.parse_path(crl),
            client_auth: self.parse_bool(&format!("{side}client-cert-auth"))?,
            allowed_names: match side {
                "" => Vec::new(),
                _ => self.parse_list("peer-cert-allowed-cn"),
            },
            allowed_hosts: self.parse_list(hosts),
            auto: self
                .parse_bool(&format!("{side}auto-tls"))?
                .then_some(own_days),
        })
    }

    pub(super) fn member_name(&self, style: &FlagDefaultsProfile) -> Result<String> {
        let name = match (self.explicit_value("name"), style) {
            (Some(name), _) => name,
            (None, FlagDefaultsProfile::Etcd) => "default",
            (None, FlagDefaultsProfile::Own { host, .. }) => host,
        };
        if name.len() > 253 || name.contains(['=', ',', '/']) || name.contains(char::is_control) {
            return Err(Self::invalid_value_error(
                "name",
                name,
                "is not a member's name",
            ));
        }
        Ok(name.into())
    }

    pub(super) fn data_dir(&self, name: &str, style: &FlagDefaultsProfile) -> PathBuf {
        match (self.parse_path("data-dir"), style) {
            (Some(path), _) => path,
            (None, FlagDefaultsProfile::Etcd) => format!("{name}.etcd").into(),
            (None, FlagDefaultsProfile::Own { state_dir, .. }) => state_dir.join("cluster"),
        }
    }

    /// The advertised URLs, which are the listening ones by default.
    pub(super) fn advertised_urls(
        &self,
        name: &str,
        listens: &[MemberUrl],
        tls: &MemberTlsConfig,
    ) -> Result<Vec<MemberUrl>> {
        match self.explicit_value(name) {
            Some(urls) => url::parse_url_list(urls, tls.is_enabled()),
            None => Ok(listens.to_vec()),
        }
    }

    pub(super) fn parse_initial_cluster(
        &self,
        name: &str,
        own: &[MemberUrl],
    ) -> Result<BTreeMap<String, Vec<MemberUrl>>> {
        let Some(text) = self.explicit_value("initial-cluster") else {
            return Ok(BTreeMap::from([(name.into(), own.to_vec())]));
        };
        let mut members: BTreeMap<String, Vec<MemberUrl>> = BTreeMap::new();
        for part in text.split(',').map(str::trim).filter(|p| !p.is_empty()) {
            let (name, url) = part.split_once('=').ok_or_else(|| {
                Self::invalid_value_error("initial-cluster", part, "is not of the form NAME=URL")
            })?;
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
        let length = self.value_or_default(name);
        let wrong = || Self::invalid_value_error(name, length, "is not a retention");
        if length == "0" {
            return Ok(AutoCompactionPolicy::Off);
        }
        match self.value_or_default("auto-compaction-mode") {
            "periodic" => {
                // A bare number is hours.
                let hours = length.parse::<u32>().ok();
                let length = hours
                    .map(|hours| Duration::from_hours(hours.into()))
                    .or_else(|| duration::parse(length));
                Ok(AutoCompactionPolicy::Periodic(length.ok_or_else(wrong)?))
            }
            "revision" => Ok(AutoCompactionPolicy::Revisions(
                length.parse().map_err(|_| wrong())?,
            )),
            mode => Err(Self::invalid_value_error(
                "auto-compaction-mode",
                mode,
                "is neither periodic nor revision",
            )),
        }
    }

    /// Warnings about flags without effect.
    pub(super) fn ignored_flag_warnings(&self) -> Vec<String> {
        let said = |flag: &&server_flags::ServerFlagDefinition| {
            self.explicit_value(flag.name)
                .is_some_and(|v| v != flag.default)
        };
        let ignored = server_flags::FLAGS
            .iter()
            .filter(|flag| flag.meaning == server_flags::EtcdFlagSupport::Ignored);
        ignored
            .filter(said)
            .map(|flag| format!("--{} has no effect here", flag.name))
            .collect()
    }
}
