//! The connection to a server: etcdctl's options and environment variables, with their defaults.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::password;
use super::print::WriteOutFormat;
use super::value_format::parse_duration;
use netpipe_base::Result;
use netpipe_console::GlobalOptions;
use netpipe_context::ResolvedHostOptions;
use netpipe_context::records::membership::FabricFileName;
use netpipe_store::etcd::{KvClientConfig, UserCredentials};
use netpipe_store::local::STORE_FILE_NAME;

/// The default endpoint, as for etcdctl.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The options of all client subcommands.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection and output options")]
pub struct KvConnectionArgs {
    /// The servers to connect to, separated by commas
    #[arg(long, global = true, value_name = "URL", value_delimiter = ',')]
    #[arg(env = "ETCDCTL_ENDPOINTS")]
    pub endpoints: Vec<String>,
    /// Discover the servers from the DNS SRV records (_etcd-client._tcp) of this domain
    #[arg(id = "discovery-srv", long, global = true, value_name = "DOMAIN")]
    #[arg(env = "ETCDCTL_DISCOVERY_SRV")]
    pub discovery_srv: Option<String>,
    /// The service name for --discovery-srv, if the domain has several
    #[arg(id = "discovery-srv-name", long, global = true, value_name = "NAME")]
    #[arg(requires = "discovery-srv", env = "ETCDCTL_DISCOVERY_SRV_NAME")]
    pub discovery_srv_name: Option<String>,
    /// The CA certificates that sign the servers' certificates
    #[arg(long, global = true, value_name = "FILE", env = "ETCDCTL_CACERT")]
    pub cacert: Option<PathBuf>,
    /// The client certificate, for servers that require one
    #[arg(long, global = true, value_name = "FILE", env = "ETCDCTL_CERT")]
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate
    #[arg(id = "client_key", long = "key", global = true, value_name = "FILE")]
    #[arg(env = "ETCDCTL_KEY")]
    pub key: Option<PathBuf>,
    /// The user, as NAME or NAME:PASSWORD; netpipe prompts for a missing password
    #[arg(id = "login", long = "user", global = true, value_name = "NAME")]
    #[arg(env = "ETCDCTL_USER", hide_env_values = true)]
    pub user: Option<String>,
    /// The user's password
    #[arg(long, global = true, value_name = "PASSWORD", requires = "login")]
    #[arg(env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    pub password: Option<String>,
    /// The timeout for connecting to a server [default: 2s]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    #[arg(env = "ETCDCTL_DIAL_TIMEOUT")]
    pub dial_timeout: Option<Duration>,
    /// The timeout for a response [default: 5s]
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration)]
    #[arg(env = "ETCDCTL_COMMAND_TIMEOUT")]
    pub command_timeout: Option<Duration>,
    /// The output format, as for etcdctl
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORM",
        default_value = "simple"
    )]
    #[arg(env = "ETCDCTL_WRITE_OUT")]
    pub write_out: WriteOutFormat,
    /// Print keys, values and ids in hexadecimal
    #[arg(long, global = true, env = "ETCDCTL_HEX")]
    pub hex: bool,
}

impl KvConnectionArgs {
    /// The endpoints and the credentials; none if the options name no server and this host has a
    /// store.
    pub fn resolve_client_config(&self, global: &GlobalOptions) -> Result<Option<KvClientConfig>> {
        let mut access = match self.config_from_endpoint_flags()? {
            Some(access) => access,
            None => match global.load_settings()? {
                // A manager may do everything in its fabric's own store.
                ResolvedHostOptions {
                    membership: Some(own),
                    state_dir,
                    ..
                } if own.etcd.is_none()
                    && FabricFileName::ManagerCertificate.path(&state_dir).exists() =>
                {
                    own.shared_store_config(&state_dir, FabricFileName::ManagerCertificate)?
                        .access
                }
                ResolvedHostOptions {
                    remote: Some(shared),
                    ..
                } => shared.access,
                own if own.state_dir.join(STORE_FILE_NAME).exists() => return Ok(None),
                _ => KvClientConfig::parse_endpoints(DEFAULT_ENDPOINT)?,
            },
        };
        // Some commands ask one member, and no other may answer for it.
        access.directory = None;
        let files = [
            (&self.cacert, &mut access.tls.ca),
            (&self.cert, &mut access.tls.cert),
            (&self.key, &mut access.tls.key),
        ];
        for (given, file) in files {
            if given.is_some() {
                file.clone_from(given);
            }
        }
        if let Some(user) = self.get_or_prompt_credentials()? {
            access.user = Some(user);
        }
        if let Some(patience) = self.dial_timeout {
            access.dial_timeout = patience;
        }
        if let Some(patience) = self.command_timeout {
            access.request_timeout = patience;
        }
        Ok(Some(access))
    }

    fn config_from_endpoint_flags(&self) -> Result<Option<KvClientConfig>> {
        if let Some(domain) = &self.discovery_srv {
            let name = self.discovery_srv_name.iter();
            let name: String = name.map(|name| format!("/{name}")).collect();
            return KvClientConfig::parse_endpoints(&format!("srv:{domain}{name}")).map(Some);
        }
        let endpoints = self.endpoints.iter().map(|url| url.trim().parse());
        let endpoints = endpoints.collect::<Result<Vec<_>>>()?;
        Ok((!endpoints.is_empty()).then(|| KvClientConfig::new(endpoints)))
    }

    fn get_or_prompt_credentials(&self) -> Result<Option<UserCredentials>> {
        let Some(user) = &self.user else {
            return Ok(None);
        };
        let (name, password) = match (&self.password, user.split_once(':')) {
            (Some(password), _) => (user.as_str(), password.clone()),
            (None, Some((name, password))) => (name, password.to_owned()),
            (None, None) => (user.as_str(), password::prompt_without_echo("Password: ")?),
        };
        let name = name.to_owned();
        Ok(Some(UserCredentials { name, password }))
    }
}
