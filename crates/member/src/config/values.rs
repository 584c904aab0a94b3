//! The given flags, converted to their values.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::{Bootstrap, Compaction, Given, Style, TlsFiles, Url, url};
use crate::tls::Terms;
use netpipe_base::{Error, Result, duration, shown};
use netpipe_store::server_flags;

/// The values, with etcd's where none was given.
pub(super) struct Values<'a> {
    pub(super) given: &'a Given,
}

impl Values<'_> {
    fn given(&self, name: &str) -> Option<&str> {
        let value = self.given.get(name).map(String::as_str);
        value.filter(|value| !value.is_empty())
    }

    pub(super) fn text(&self, name: &str) -> &str {
        let default = || server_flags::find(name).map_or("", |flag| flag.default);
        self.given(name).unwrap_or_else(default)
    }

    fn wrong(name: &str, value: &str, why: &str) -> Error {
        let shown_as = server_flags::find(name)
            .map_or_else(|| name.to_owned(), |flag| flag.shown().to_owned());
        Error::usage(format!("--{shown_as}: `{}` {why}", shown(value)))
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<T> {
        let value = self.text(name);
        let number = value.parse();
        number.map_err(|_| Self::wrong(name, value, "is not a valid number"))
    }

    /// etcd takes a negative quota for none at all.
    pub(super) fn quota(&self) -> Result<u64> {
        let bytes: i64 = self.number("quota-backend-bytes")?;
        Ok(u64::try_from(bytes).unwrap_or(u64::MAX))
    }

    pub(super) fn duration(&self, name: &str) -> Result<Duration> {
        let value = self.text(name);
        duration::parse(value).ok_or_else(|| {
            Self::wrong(name, value, "is not a duration such as 300ms, 10m or 1h30m")
        })
    }

    pub(super) fn switch(&self, name: &str) -> Result<bool> {
        match self.text(name) {
            // As Go's strconv.ParseBool.
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
            value => Err(Self::wrong(name, value, "is neither true nor false")),
        }
    }

    pub(super) fn urls(&self, name: &str, tls: bool) -> Result<Vec<Url>> {
        url::list(self.text(name), tls)
    }

    pub(super) fn client_urls(&self, name: &str, tls: bool) -> Result<Vec<Url>> {
        url::of_clients(self.text(name), tls)
    }

    /// The URLs that clients are told; a socket is one only if there is nothing for other hosts.
    pub(super) fn advertised_to_clients(
        &self,
        listens: &[Url],
        tls: &TlsFiles,
    ) -> Result<Vec<Url>> {
        if let Some(urls) = self.given("advertise-client-urls") {
            return url::of_clients(urls, tls.is_on());
        }
        let mut urls = listens.to_vec();
        urls.retain(|url| url.socket().is_none());
        Ok(if urls.is_empty() {
            listens.to_vec()
        } else {
            urls
        })
    }

    pub(super) fn file(&self, name: &str) -> Option<PathBuf> {
        self.given(name).map(PathBuf::from)
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let words = self.text(name).split(',').map(str::trim);
        words
            .filter(|word| !word.is_empty())
            .map(Into::into)
            .collect()
    }

    /// For how many days a certificate is good that a member makes itself.
    pub(super) fn own_certs_days(&self) -> Result<u32> {
        let name = "self-signed-cert-validity";
        match self.number(name)? {
            years @ 1..=100 => Ok(365 * years),
            _ => Err(Self::wrong(name, self.text(name), "is not 1 to 100 years")),
        }
    }

    pub(super) fn log_level(&self) -> Result<Option<&'static str>> {
        let level = self.given("log-level").unwrap_or("warn");
        let levels = ["debug", "info", "warn", "error"];
        let known = levels.into_iter().find(|known| *known == level);
        // Nothing that is traced is as bad as those.
        let worse = ["dpanic", "panic", "fatal"].contains(&level);
        let level = known.or(worse.then_some("off"));
        let wrong = || Self::wrong("log-level", self.text("log-level"), "is not a log level");
        level.ok_or_else(wrong).map(Some)
    }

    /// How often an idle watch is told how far it is: etcd takes 0 for its default, and nothing
    /// for less than a tenth of a second (`v3rpc.NewWatchServer`).
    pub(super) fn watch_progress(&self) -> Result<Duration> {
        let every = self.duration("watch-progress-notify-interval")?;
        Ok(match every {
            Duration::ZERO => Duration::from_secs(600),
            every => every.max(Duration::from_millis(100)),
        })
    }

    pub(super) fn tls_terms(&self) -> Result<Terms> {
        let (least, most) = (self.text("tls-min-version"), self.text("tls-max-version"));
        Terms::new(least, most, &self.list("cipher-suites"))
    }

    /// etcd accepts requests from every web page. netpipe does so only with a flag: otherwise any
    /// page in a browser on this host could use the store.
    pub(super) fn origins(&self, style: &Style) -> Vec<String> {
        match (self.given("cors"), style) {
            (None, Style::Own { .. }) => Vec::new(),
            _ => self.list("cors"),
        }
    }

    pub(super) fn tls(&self, side: &str, own_days: u32) -> Result<TlsFiles> {
        let file = |name: &str| self.file(&format!("{side}{name}"));
        let (hosts, crl) = match side {
            "" => ("client-cert-allowed-hostname", "client-crl-file"),
            _ => ("peer-cert-allowed-hostname", "peer-crl-file"),
        };
        Ok(TlsFiles {
            cert: file("cert-file"),
            key: file("key-file"),
            client_cert: file("client-cert-file"),
            client_key: file("client-key-file"),
            ca: file("trusted-ca-file"),
            crl: self.file(crl),
            client_auth: self.switch(&format!("{side}client-cert-auth"))?,
            allowed_names: match side {
                "" => Vec::new(),
                _ => self.list("peer-cert-allowed-cn"),
            },
            allowed_hosts: self.list(hosts),
            auto: self.switch(&format!("{side}auto-tls"))?.then_some(own_days),
        })
    }

    pub(super) fn name(&self, style: &Style) -> Result<String> {
        let name = match (self.given("name"), style) {
            (Some(name), _) => name,
            (None, Style::Etcd) => "default",
            (None, Style::Own { host, .. }) => host,
        };
        if name.len() > 253 || name.contains(['=', ',', '/']) || name.contains(char::is_control) {
            return Err(Self::wrong("name", name, "is not a member's name"));
        }
        Ok(name.into())
    }

    pub(super) fn data_dir(&self, name: &str, style: &Style) -> PathBuf {
        match (self.file("data-dir"), style) {
            (Some(path), _) => path,
            (None, Style::Etcd) => format!("{name}.etcd").into(),
            (None, Style::Own { state_dir, .. }) => state_dir.join("cluster"),
        }
    }

    /// The advertised URLs, which are the listening ones by default.
    pub(super) fn advertised(
        &self,
        name: &str,
        listens: &[Url],
        tls: &TlsFiles,
    ) -> Result<Vec<Url>> {
        match self.given(name) {
            Some(urls) => url::list(urls, tls.is_on()),
            None => Ok(listens.to_vec()),
        }
    }

    pub(super) fn cluster(&self, name: &str, own: &[Url]) -> Result<BTreeMap<String, Vec<Url>>> {
        let Some(text) = self.given("initial-cluster") else {
            return Ok(BTreeMap::from([(name.into(), own.to_vec())]));
        };
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for part in text.split(',').map(str::trim).filter(|p| !p.is_empty()) {
            let (name, url) = part.split_once('=').ok_or_else(|| {
                Self::wrong("initial-cluster", part, "is not of the form NAME=URL")
            })?;
            members.entry(name.into()).or_default().push(url.parse()?);
        }
        Ok(members)
    }

    pub(super) fn bootstrap(&self) -> Result<Bootstrap> {
        match self.text("initial-cluster-state") {
            "new" => Ok(Bootstrap::New),
            "existing" => Ok(Bootstrap::Existing),
            value => Err(Self::wrong(
                "initial-cluster-state",
                value,
                "is neither new nor existing",
            )),
        }
    }

    pub(super) fn compaction(&self) -> Result<Compaction> {
        let name = "auto-compaction-retention";
        let length = self.text(name);
        let wrong = || Self::wrong(name, length, "is not a retention");
        if length == "0" {
            return Ok(Compaction::Off);
        }
        match self.text("auto-compaction-mode") {
            "periodic" => {
                // A bare number is hours.
                let hours = length.parse().ok().map(|hours: u32| hours * 3600);
                let seconds = hours.map(|seconds| Duration::from_secs(seconds.into()));
                let length = seconds.or_else(|| duration::parse(length));
                Ok(Compaction::Periodic(length.ok_or_else(wrong)?))
            }
            "revision" => Ok(Compaction::Revisions(length.parse().map_err(|_| wrong())?)),
            mode => Err(Self::wrong(
                "auto-compaction-mode",
                mode,
                "is neither periodic nor revision",
            )),
        }
    }

    /// Warnings about flags without effect.
    pub(super) fn notes(&self) -> Vec<String> {
        let said =
            |flag: &&server_flags::Flag| self.given(flag.name).is_some_and(|v| v != flag.default);
        let ignored = server_flags::FLAGS
            .iter()
            .filter(|flag| flag.meaning == server_flags::Use::Ignored);
        ignored
            .filter(said)
            .map(|flag| format!("--{} has no effect here", flag.name))
            .collect()
    }
}
