//! The global options that tell netpipe where its state is, such as `--state-dir` and `--kv`.
//!
//! A command, the agent and an engine's hook must all find the same records. So the options can
//! also come from CNI and netavark configurations, and the settings file supplies any that are not
//! set.
//!
//! In `define_options!`, `= parse_x` after a field names its parser, and `..field` embeds another
//! group of options.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use serde_json::Value;

use crate::records::shared_config::{KV_PASSWORD_ENV_VAR, SharedStoreConfig};
use netpipe_base::{Error, Result, file};
use netpipe_containers::engine_socket;
use netpipe_spec::define_options;
use netpipe_spec::options::parse_option_value;
use netpipe_spec::{OvsdbRemote, is_valid_name};
use netpipe_store::MemberEndpointUrl;
use netpipe_store::client_config::{ClientTlsFiles, KvClientConfig, UserCredentials};

const MAX_PASSWORD_FILE_BYTES: u64 = 4096;

const DEFAULT_STATE_DIR: &str = "/var/lib/netpipe";

pub const EMBEDDED_STORE_KEYWORD: &str = "embedded";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KvOptionValue {
    Embedded,
    Member(MemberEndpointUrl),
}

fn parse_kv_option(text: &str) -> Result<KvOptionValue> {
    match text {
        EMBEDDED_STORE_KEYWORD => Ok(KvOptionValue::Embedded),
        url => MemberEndpointUrl::from_str(url).map(KvOptionValue::Member),
    }
}

define_options! {
    #[derive(Default)]
    pub struct HostGlobalOptions {
        /// The directory for netpipe's records and locks [default: /var/lib/netpipe]
        #[arg(long, global = true, value_name = "DIR", env = "NETPIPE_STATE_DIR")]
        state_dir: Option<PathBuf>,
        /// The socket of Docker or Podman, unix:///PATH [default: the socket that docker uses]
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_ENGINE")]
        engine: Option<String>,
        /// The database of Open vSwitch, unix:/PATH [default: the one that ovs-vsctl uses]
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_OVSDB")]
        ovs_db: Option<OvsdbRemote>,
        /// The name of this host in the records [default: the kernel's host name]
        #[arg(long, global = true, value_name = "NAME", env = "NETPIPE_HOST")]
        host_name: Option<String> = parse_host_name,
        ..remote: SharedStoreOptions,
    }
}

define_options! {
    #[derive(Default)]
    #[command(next_help_heading = "Shared store")]
    pub struct SharedStoreOptions {
        /// Keep records in a shared store: netpipe's own servers or any etcd v3
        ///
        /// Separate several members of one cluster with commas; any of them may answer. The state
        /// directory then holds only locks and a copy of this host's records. `embedded` selects
        /// the local store in the state directory, even on a host that has used a shared store.
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_KV")]
        #[arg(value_delimiter = ',')]
        kv: Vec<KvOptionValue> = parse_kv_option,
        /// The CA certificates that sign the servers' certificates [default: the system's]
        ///
        /// A PEM file. netpipe refuses servers with other certificates.
        #[arg(long, global = true, value_name = "FILE")]
        #[arg(env = "NETPIPE_KV_CACERT", hide_short_help = true)]
        kv_cacert: Option<PathBuf>,
        /// The client certificate, for servers that require one
        ///
        /// A PEM file. Pass --kv-key as well.
        #[arg(long, global = true, value_name = "FILE")]
        #[arg(env = "NETPIPE_KV_CERT", hide_short_help = true)]
        kv_cert: Option<PathBuf>,
        /// The private key of the client certificate
        ///
        /// A PEM file, not encrypted: only root should be able to read it.
        #[arg(long, global = true, value_name = "FILE")]
        #[arg(env = "NETPIPE_KV_KEY", hide_short_help = true)]
        kv_key: Option<PathBuf>,
        /// The name in the servers' certificates, if it differs from the one in their URLs
        ///
        /// All servers must have this name.
        #[arg(long, global = true, value_name = "NAME")]
        #[arg(env = "NETPIPE_KV_SERVER_NAME", hide_short_help = true)]
        kv_server_name: Option<String>,
        /// The user, as NAME or NAME:PASSWORD
        ///
        /// Other users of this host can see a password on the command line. NETPIPE_KV_PASSWORD and
        /// --kv-password-file keep it private.
        #[arg(long, global = true, value_name = "NAME")]
        #[arg(env = "NETPIPE_KV_USER", hide_env_values = true, hide_short_help = true)]
        kv_user: Option<String>,
        /// A file with the user's password in its first line
        ///
        /// Without this option and without a password in --kv-user, netpipe reads NETPIPE_KV_PASSWORD.
        #[arg(long, global = true, value_name = "FILE")]
        #[arg(env = "NETPIPE_KV_PASSWORD_FILE", hide_short_help = true)]
        kv_password_file: Option<PathBuf>,
        /// The prefix of all keys, such as /lab, if the store has other keys too
        ///
        /// Only hosts with the same prefix share addresses.
        #[arg(long, global = true, value_name = "PREFIX")]
        #[arg(env = "NETPIPE_KV_PREFIX", hide_short_help = true)]
        kv_prefix: Option<String>,
        /// The timeout for a response from one server [default: 5 seconds]
        ///
        /// After the timeout, netpipe tries another server. The total time is limited to three
        /// times the timeout.
        #[arg(long, global = true, value_name = "SECONDS")]
        #[arg(env = "NETPIPE_KV_TIMEOUT", hide_short_help = true)]
        kv_timeout: Option<u64> = parse_timeout_seconds,
    }
}

fn parse_host_name(text: &str) -> Result<String> {
    const MAX_HOST_NAME_LEN: usize = 253;
    const PUNCTUATION: &str = "._-";

    // The same punctuation is passed twice, because it is allowed in the first character as well as
    // in the others.
    if is_valid_name(text, MAX_HOST_NAME_LEN, PUNCTUATION, PUNCTUATION) {
        Ok(text.to_owned())
    } else {
        Err(Error::usage("a host name has letters, digits, '.', '-' and '_'"))
    }
}

fn parse_timeout_seconds(text: &str) -> Result<u64> {
    match parse_option_value(text)? {
        seconds @ 1..=600 => Ok(seconds),
        seconds => Err(Error::usage(format!("{seconds} is not in 1..=600"))),
    }
}

impl HostGlobalOptions {
    pub fn state_dir_or_default(&self) -> PathBuf {
        self.state_dir.clone().unwrap_or_else(|| DEFAULT_STATE_DIR.into())
    }

    pub fn custom_state_dir(&self) -> Option<&Path> {
        self.state_dir.as_deref().filter(|dir| *dir != Path::new(DEFAULT_STATE_DIR))
    }

    /// Returns these options, with unset options taken from `defaults`. There are two exceptions:
    ///
    /// - The engine of `defaults` is ignored if the environment names an engine, as `DOCKER_HOST`
    ///   does.
    /// - The store options of `defaults` are ignored if `self` names another store.
    pub fn with_defaults_from(&self, defaults: &Self) -> Self {
        let default_engine = if engine_socket::is_docker_host_or_context_env_set() {
            None
        } else {
            defaults.engine.clone()
        };
        Self {
            state_dir: first_some_cloned(&self.state_dir, &defaults.state_dir),
            engine: first_some_cloned(&self.engine, &default_engine),
            ovs_db: first_some_cloned(&self.ovs_db, &defaults.ovs_db),
            host_name: first_some_cloned(&self.host_name, &defaults.host_name),
            remote: self.remote.with_defaults_from(&defaults.remote),
        }
    }

    /// Makes all paths absolute, so that the options work for a process in another directory.
    /// Unsets a state directory that equals the default.
    pub fn with_absolute_paths(mut self) -> Result<Self> {
        let remote = &mut self.remote;
        let paths = [
            &mut self.state_dir,
            &mut remote.kv_cacert,
            &mut remote.kv_cert,
            &mut remote.kv_key,
            &mut remote.kv_password_file,
        ];

        for path in paths.into_iter().flatten() {
            let absolute =
                std::path::absolute(&path).ok().filter(|absolute| absolute.to_str().is_some());
            let not_utf8_error =
                || Error::usage(format!("`{}` is not a valid UTF-8 path", path.display()));
            *path = absolute.ok_or_else(not_utf8_error)?;
        }

        self.state_dir = self.custom_state_dir().map(Into::into);
        Ok(self)
    }

    /// Returns each option's name and its value, or `None` if it is not set. Passwords are omitted.
    pub fn list_option_names_and_values(&self) -> Vec<(&'static str, Option<Value>)> {
        let remote = &self.remote;
        let format_store = |store: &KvOptionValue| match store {
            KvOptionValue::Embedded => EMBEDDED_STORE_KEYWORD.to_owned(),
            KvOptionValue::Member(url) => url.to_string(),
        };
        let kv: Vec<_> = remote.kv.iter().map(format_store).collect();
        let kv_list = (!kv.is_empty()).then(|| Value::from(kv));
        // `--kv-user` may be `<NAME>:<PASSWORD>`. Keep just the name.
        let user_name = remote.kv_user.as_ref().and_then(|user| user.split(':').next());
        let prefix = remote.kv_prefix.as_deref().filter(|prefix| !prefix.is_empty());

        let text = |text: Option<&str>| text.map(Value::from);
        let path = |path: Option<&Path>| path.map(|path| Value::from(path.to_string_lossy()));
        vec![
            ("state-dir", path(self.state_dir.as_deref())),
            ("engine", text(self.engine.as_deref())),
            ("ovs-db", self.ovs_db.as_ref().map(|db| db.to_string().into())),
            ("host-name", text(self.host_name.as_deref())),
            ("kv", kv_list),
            ("kv-cacert", path(remote.kv_cacert.as_deref())),
            ("kv-cert", path(remote.kv_cert.as_deref())),
            ("kv-key", path(remote.kv_key.as_deref())),
            ("kv-server-name", text(remote.kv_server_name.as_deref())),
            ("kv-user", text(user_name)),
            ("kv-password-file", path(remote.kv_password_file.as_deref())),
            ("kv-prefix", text(prefix)),
            ("kv-timeout", remote.kv_timeout.map(Value::from)),
        ]
    }
}

fn first_some_cloned<T: Clone>(first: &Option<T>, second: &Option<T>) -> Option<T> {
    first.as_ref().or(second.as_ref()).cloned()
}

impl SharedStoreOptions {
    /// Fills unset options from `defaults`. What `--kv` says in `self` decides:
    ///
    /// - Nothing: the default store is meant, and all its options apply.
    /// - The default store, or at least one of its members: its other options apply too.
    /// - Another store: nothing is filled in, because the default store's certificates, user and
    ///   prefix must never be sent there.
    fn with_defaults_from(&self, defaults: &Self) -> Self {
        if !self.kv.is_empty() && !self.is_same_store(defaults) {
            return self.clone();
        }

        // The default password file applies only to the default user, and must not override a
        // password in the environment.
        let has_password_in_env = std::env::var_os(KV_PASSWORD_ENV_VAR).is_some();
        let is_same_user = self.kv_user.is_none() || self.kv_user == defaults.kv_user;
        let default_password_file = if is_same_user && !has_password_in_env {
            defaults.kv_password_file.clone()
        } else {
            None
        };

        let kv_source = if self.kv.is_empty() { defaults } else { self };
        Self {
            kv: kv_source.kv.clone(),
            kv_cacert: first_some_cloned(&self.kv_cacert, &defaults.kv_cacert),
            kv_cert: first_some_cloned(&self.kv_cert, &defaults.kv_cert),
            kv_key: first_some_cloned(&self.kv_key, &defaults.kv_key),
            kv_server_name: first_some_cloned(&self.kv_server_name, &defaults.kv_server_name),
            kv_user: first_some_cloned(&self.kv_user, &defaults.kv_user),
            kv_password_file: first_some_cloned(&self.kv_password_file, &default_password_file),
            kv_prefix: first_some_cloned(&self.kv_prefix, &defaults.kv_prefix),
            kv_timeout: self.kv_timeout.or(defaults.kv_timeout),
        }
    }

    /// Returns whether both options name the same store, judged by a shared member URL.
    pub fn is_same_store(&self, other: &Self) -> bool {
        // The first comparison covers two empty lists, which have no member in common.
        self.kv == other.kv || self.kv.iter().any(|member| other.kv.contains(member))
    }

    pub fn is_embedded(&self) -> bool {
        self.kv == [KvOptionValue::Embedded]
    }

    /// Returns the URLs of the shared store's servers. Empty if `--kv` is unset or `embedded`.
    pub(super) fn member_urls(&self) -> Result<Vec<MemberEndpointUrl>> {
        let to_member_url = |store: &KvOptionValue| match store {
            KvOptionValue::Member(url) => Ok(url.clone()),
            KvOptionValue::Embedded => {
                Err(Error::usage("`embedded` cannot be combined with the URLs of members"))
            }
        };
        if self.is_embedded() {
            Ok(Vec::new())
        } else {
            self.kv.iter().map(to_member_url).collect()
        }
    }

    /// Fails if a user is set whose password is not in a file, because other processes could not
    /// read it.
    pub fn require_password_in_file(&self) -> Result<()> {
        match &self.kv_user {
            // The password is either part of `--kv-user`, after the colon, or would have to come
            // from the environment.
            Some(user) if user.contains(':') || self.kv_password_file.is_none() => {
                Err(Error::usage(
                    "engines and services cannot get the store's password from this command",
                )
                .with_hint(
                    "pass --kv-user NAME with --kv-password-file, or --kv-cert and --kv-key",
                ))
            }
            _ => Ok(()),
        }
    }

    /// Builds the settings for connecting to the shared store. Returns `None` if the embedded store
    /// is used.
    pub fn shared_store_config(&self) -> Result<Option<SharedStoreConfig>> {
        let members = self.member_urls()?;
        if members.is_empty() {
            self.reject_options_without_kv()?;
            return Ok(None);
        }

        let mut client_config = KvClientConfig::new(members);
        client_config.tls = ClientTlsFiles {
            ca: self.kv_cacert.clone(),
            cert: self.kv_cert.clone(),
            key: self.kv_key.clone(),
            server_name: self.kv_server_name.clone(),
        };
        client_config.user = self.load_credentials()?;
        // Connecting is part of a request, so its timeout must not exceed the request's.
        if let Some(seconds) = self.kv_timeout {
            client_config.request_timeout = Duration::from_secs(seconds);
            client_config.dial_timeout =
                client_config.dial_timeout.min(client_config.request_timeout);
        }

        let prefix = self.kv_prefix.clone().unwrap_or_default();
        Ok(Some(SharedStoreConfig { access: client_config, prefix }))
    }

    /// Fails if a `--kv-…` option is set without `--kv`, where it would be silently ignored.
    fn reject_options_without_kv(&self) -> Result<()> {
        let options = [
            ("--kv-cacert", self.kv_cacert.is_some()),
            ("--kv-cert", self.kv_cert.is_some()),
            ("--kv-key", self.kv_key.is_some()),
            ("--kv-server-name", self.kv_server_name.is_some()),
            ("--kv-user", self.kv_user.is_some()),
            ("--kv-password-file", self.kv_password_file.is_some()),
            ("--kv-prefix", self.kv_prefix.is_some()),
            ("--kv-timeout", self.kv_timeout.is_some()),
        ];
        match options.into_iter().find(|(_, is_set)| *is_set) {
            Some((name, _)) => Err(Error::usage(format!("{name} requires --kv")).with_hint(
                "pass --kv URL or set NETPIPE_KV, or omit it (see also the environment)",
            )),
            None => Ok(()),
        }
    }

    /// Returns the user's name and password, or `None` without `--kv-user`. The password comes from
    /// that option, or else from the password file, or else from the environment.
    fn load_credentials(&self) -> Result<Option<UserCredentials>> {
        let Some(user_option) = &self.kv_user else {
            return Ok(None);
        };
        let (name, inline_password) = match user_option.split_once(':') {
            Some((name, password)) => (name, Some(password.to_owned())),
            None => (user_option.as_str(), None),
        };

        let file = self.kv_password_file.as_deref();
        let from_file = file.map(read_password_file).transpose()?;
        let from_environment = || std::env::var(KV_PASSWORD_ENV_VAR).ok();
        let password = inline_password.or(from_file).or_else(from_environment);
        let password = password.ok_or_else(|| {
            Error::usage(format!("the password of `{name}` is missing"))
                .with_hint("set NETPIPE_KV_PASSWORD, or pass --kv-password-file")
        })?;
        let name = name.to_owned();
        Ok(Some(UserCredentials { name, password }))
    }
}

/// Returns the first line of a password file, without a byte order mark or line ending.
fn read_password_file(path: &Path) -> Result<String> {
    let text = file::read_text(path, MAX_PASSWORD_FILE_BYTES)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::Parser;

    use super::SharedStoreOptions;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        options: SharedStoreOptions,
    }

    fn round_trip_args(args: &[OsString]) -> Vec<OsString> {
        let name = std::iter::once("netpipe".into());
        let parsed = TestCli::try_parse_from(name.chain(args.iter().cloned())).unwrap();
        let remote = parsed.options.shared_store_config().unwrap().unwrap();
        remote.to_cli_args().unwrap()
    }

    #[test]
    fn saved_store_options_do_not_apply_to_another_store() {
        let parse = |line: &str| TestCli::parse_from(format!("netpipe {line}").split_whitespace());
        let from_file = parse("--kv a:1,b:1 --kv-prefix /lab --kv-timeout 7").options;
        let prefix = |line: &str| parse(line).options.with_defaults_from(&from_file).kv_prefix;
        assert_eq!(prefix("").as_deref(), Some("/lab"));
        assert_eq!(prefix("--kv b:1").as_deref(), Some("/lab"));
        assert_eq!(prefix("--kv-prefix /new").as_deref(), Some("/new"));
        assert_eq!(prefix("--kv c:1"), None);
        assert_eq!(prefix("--kv embedded"), None);
    }

    #[test]
    fn every_option_is_a_setting() {
        use clap::Args as _;
        let command = super::HostGlobalOptions::augment_args(clap::Command::new("netpipe"));
        let options: Vec<_> =
            command.get_arguments().filter_map(|argument| argument.get_long()).collect();
        let entries = super::HostGlobalOptions::default().list_option_names_and_values();
        assert_eq!(options, Vec::from_iter(entries.iter().map(|(key, _)| *key)));
    }

    #[test]
    fn a_password_file_is_read_without_its_bom_and_line_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff}secret\r\n").unwrap();
        assert_eq!(super::read_password_file(file.path()).unwrap(), "secret");
    }

    #[test]
    fn another_process_gets_the_same_store_and_no_password() {
        let line = "--kv https://a:1,b:2379 --kv-cacert /ca --kv-cert /cert --kv-key /key \
                    --kv-server-name c --kv-prefix /lab --kv-timeout 7";
        let line: Vec<OsString> = line.split_whitespace().map(Into::into).collect();
        assert_eq!(round_trip_args(&line), line);
        let line = ["--kv", "http://a:1", "--kv-user", "root:secret"].map(OsString::from);
        let forwarded = round_trip_args(&line);
        let user_index = forwarded.iter().position(|arg| arg == "--kv-user").unwrap();
        assert_eq!(forwarded[user_index + 1], "root");
    }
}
