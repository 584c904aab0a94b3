//! The global options that say where the state is. Configurations of CNI and netavark have them too.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use super::remote::{PASSWORD, Remote};
use super::{Context, Settings};
use crate::error::{Context as _, Error, Result};
use crate::spec::options::{options, parse};
use crate::spec::{OvsdbRemote, is_name};
use crate::sys::signal::Interrupt;
use netpipe_store::KvUrl;
use netpipe_store::access::{Access, Tls, User};

/// The longest password file that is read, in bytes.
const LONGEST_PASSWORD: u64 = 4096;

options! {
    pub struct HostOptions {
        /// The directory of records and locks
        #[arg(long, global = true, value_name = "DIR", env = "NETPIPE_STATE_DIR")]
        #[arg(default_value = "/var/lib/netpipe")]
        state_dir: PathBuf,
        /// The socket of Docker or Podman, unix:///PATH [default: as docker finds it]
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_ENGINE")]
        engine: Option<String>,
        /// The database of Open vSwitch, unix:/PATH [default: as ovs-vsctl finds it]
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_OVSDB")]
        ovs_db: Option<OvsdbRemote>,
        /// The name of this host in the records [default: the kernel's host name]
        #[arg(long, global = true, value_name = "NAME", env = "NETPIPE_HOST")]
        host_name: Option<String> = host_name,
        ..remote: RemoteOptions,
    }
}

options! {
    #[command(next_help_heading = "Shared store")]
    pub struct RemoteOptions {
        /// Keep records in a shared store: netpipe's own servers or any etcd v3
        ///
        /// Separate several members of one cluster with commas; any of them may answer. The state
        /// directory then holds only locks and a copy of this host's records.
        #[arg(long, global = true, value_name = "URL", env = "NETPIPE_KV")]
        #[arg(value_delimiter = ',')]
        kv: Vec<KvUrl> = KvUrl::from_str,
        /// The CA certificates that sign the servers' certificates [default: the system's]
        ///
        /// A PEM file. netpipe refuses servers with other certificates.
        #[arg(long, global = true, value_name = "FILE")]
        #[arg(env = "NETPIPE_KV_CACERT", hide_short_help = true)]
        kv_cacert: Option<PathBuf>,
        /// The client certificate, for servers that require one
        ///
        /// A PEM file. Give --kv-key as well.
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
        /// The time that one server has to answer [default: 5 seconds]
        ///
        /// After it netpipe asks another server, for three times as long in all.
        #[arg(long, global = true, value_name = "SECONDS")]
        #[arg(env = "NETPIPE_KV_TIMEOUT", hide_short_help = true)]
        kv_timeout: Option<u64> = timeout,
    }
}

fn host_name(text: &str) -> Result<String> {
    match is_name(text, 253, "._-", "._-") {
        true => Ok(text.to_owned()),
        false => Err(Error::usage(
            "a host name has letters, digits, '.', '-' and '_'",
        )),
    }
}

fn timeout(text: &str) -> Result<u64> {
    match parse(text)? {
        seconds @ 1..=600 => Ok(seconds),
        seconds => Err(Error::usage(format!("{seconds} is not in 1..=600"))),
    }
}

impl HostOptions {
    pub fn settings(&self) -> Result<Settings> {
        Ok(Settings {
            state_dir: self.state_dir.clone(),
            engine: self.engine.clone(),
            ovs_db: self.ovs_db.clone(),
            host_name: self.host_name.clone(),
            remote: self.remote.remote()?,
            cache: None,
        })
    }

    pub fn context(&self, interrupt: Interrupt) -> Result<Context> {
        self.settings()?.context(interrupt)
    }
}

impl RemoteOptions {
    pub fn remote(&self) -> Result<Option<Remote>> {
        if self.kv.is_empty() {
            return self.nothing_without();
        }
        let mut access = Access::new(self.kv.iter().cloned());
        access.tls = Tls {
            ca: self.kv_cacert.clone(),
            cert: self.kv_cert.clone(),
            key: self.kv_key.clone(),
            server_name: self.kv_server_name.clone(),
        };
        access.user = self.user()?;
        if let Some(seconds) = self.kv_timeout {
            access.request_timeout = Duration::from_secs(seconds);
            access.dial_timeout = access.dial_timeout.min(access.request_timeout);
        }
        let prefix = self.kv_prefix.clone().unwrap_or_default();
        Ok(Some(Remote { access, prefix }))
    }

    /// Refuses options that would be silently without effect.
    fn nothing_without(&self) -> Result<Option<Remote>> {
        let given = [
            ("--kv-cacert", self.kv_cacert.is_some()),
            ("--kv-cert", self.kv_cert.is_some()),
            ("--kv-key", self.kv_key.is_some()),
            ("--kv-server-name", self.kv_server_name.is_some()),
            ("--kv-user", self.kv_user.is_some()),
            ("--kv-password-file", self.kv_password_file.is_some()),
            ("--kv-prefix", self.kv_prefix.is_some()),
            ("--kv-timeout", self.kv_timeout.is_some()),
        ];
        match given.into_iter().find(|(_, given)| *given) {
            Some((name, _)) => Err(Error::usage(format!("{name} says how to use --kv"))
                .hint("give --kv URL, or NETPIPE_KV, or leave it out (see also the environment)")),
            None => Ok(None),
        }
    }

    fn user(&self) -> Result<Option<User>> {
        let Some(text) = &self.kv_user else {
            return Ok(None);
        };
        let (name, given) = match text.split_once(':') {
            Some((name, password)) => (name, Some(password.to_owned())),
            None => (text.as_str(), None),
        };
        let file = self.kv_password_file.as_deref();
        let from_file = file.map(password_in).transpose()?;
        let from_environment = || std::env::var(PASSWORD).ok();
        let password = given.or(from_file).or_else(from_environment);
        let password = password.ok_or_else(|| {
            Error::usage(format!("the password of `{name}` is missing"))
                .hint("set NETPIPE_KV_PASSWORD, or give --kv-password-file")
        })?;
        let name = name.to_owned();
        Ok(Some(User { name, password }))
    }
}

fn password_in(path: &Path) -> Result<String> {
    use std::io::Read;
    let cannot = || format!("cannot read `{}`", path.display());
    let file = std::fs::File::open(path).or_failed(cannot)?;
    let mut text = String::new();
    let read = file.take(LONGEST_PASSWORD).read_to_string(&mut text);
    read.or_failed(cannot)?;
    let text = text.trim_start_matches('\u{feff}');
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::Parser;

    use super::RemoteOptions;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: RemoteOptions,
    }

    fn words(line: &[OsString]) -> Vec<OsString> {
        let name = std::iter::once("netpipe".into());
        let parsed = Line::try_parse_from(name.chain(line.iter().cloned())).unwrap();
        let remote = parsed.options.remote().unwrap().unwrap();
        remote.words().unwrap()
    }

    #[test]
    fn a_password_is_a_files_first_line_without_marks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "\u{feff}secret\r\n").unwrap();
        assert_eq!(super::password_in(file.path()).unwrap(), "secret");
    }

    #[test]
    fn another_process_gets_the_same_store_and_no_password() {
        let line = "--kv https://a:1,b:2379 --kv-cacert /ca --kv-cert /cert --kv-key /key \
                    --kv-server-name c --kv-prefix /lab --kv-timeout 7";
        let line: Vec<OsString> = line.split_whitespace().map(Into::into).collect();
        assert_eq!(words(&line), line);
        let line = ["--kv", "http://a:1", "--kv-user", "root:secret"].map(OsString::from);
        let shown = words(&line);
        let user = shown.iter().position(|word| word == "--kv-user").unwrap();
        assert_eq!(shown[user + 1], "root");
    }
}
