//! Works out which server a `netpipe kv` subcommand connects to, and with which credentials.
//!
//! The flags and environment variables are etcdctl's, so that existing scripts work.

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
    #[arg(short, long, global = true, value_name = "FORM", default_value = "simple")]
    #[arg(env = "ETCDCTL_WRITE_OUT")]
    pub write_out: WriteOutFormat,
    /// Print keys, values and ids in hexadecimal
    #[arg(long, global = true, env = "ETCDCTL_HEX")]
    pub hex: bool,
}

/// Returns the server that this host is set up to use. Without one, returns `None` if this host has
/// an embedded store, and otherwise the default endpoint.
fn config_from_host_settings(settings: ResolvedHostOptions) -> Result<Option<KvClientConfig>> {
    let state_dir = &settings.state_dir;
    // On a manager, use the manager certificate, which has full access to the fabric's built-in
    // store.
    if let Some(membership) = settings.membership
        && membership.etcd.is_none()
        && FabricFileName::ManagerCertificate.path(state_dir).exists()
    {
        let shared =
            membership.shared_store_config(state_dir, FabricFileName::ManagerCertificate)?;
        return Ok(Some(shared.access));
    }

    if let Some(shared) = settings.remote {
        return Ok(Some(shared.access));
    }
    // A user who may not read the state directory can still use a server at the default endpoint.
    // Without that server, the embedded store reports the missing permission.
    let store_file_exists = state_dir.join(STORE_FILE_NAME).try_exists();
    if store_file_exists.unwrap_or_else(|_| std::net::TcpStream::connect(DEFAULT_ENDPOINT).is_err())
    {
        return Ok(None);
    }
    KvClientConfig::parse_endpoints(DEFAULT_ENDPOINT).map(Some)
}

impl KvConnectionArgs {
    /// Returns the endpoints and credentials to use. Returns `None` if neither the options nor the
    /// host's settings name a server, and this host has an embedded store.
    pub fn resolve_client_config(&self, global: &GlobalOptions) -> Result<Option<KvClientConfig>> {
        let mut config = match self.config_from_endpoint_flags()? {
            Some(config) => config,
            None => match config_from_host_settings(global.load_settings()?)? {
                Some(config) => config,
                None => return Ok(None),
            },
        };

        // Use only the given endpoints: some subcommands query one specific member, and no other
        // member may answer instead.
        config.member_provider = None;
        let files = [
            (&self.cacert, &mut config.tls.ca),
            (&self.cert, &mut config.tls.cert),
            (&self.key, &mut config.tls.key),
        ];
        for (option, file) in files {
            if option.is_some() {
                file.clone_from(option);
            }
        }

        if let Some(user) = self.get_or_prompt_credentials()? {
            config.user = Some(user);
        }
        if let Some(timeout) = self.dial_timeout {
            config.dial_timeout = timeout;
        }
        if let Some(timeout) = self.command_timeout {
            config.request_timeout = timeout;
        }
        Ok(Some(config))
    }

    fn config_from_endpoint_flags(&self) -> Result<Option<KvClientConfig>> {
        if let Some(domain) = &self.discovery_srv {
            let name = match &self.discovery_srv_name {
                Some(name) => format!("/{name}"),
                None => String::new(),
            };
            return KvClientConfig::parse_endpoints(&format!("srv:{domain}{name}")).map(Some);
        }
        let endpoints =
            self.endpoints.iter().map(|url| url.trim().parse()).collect::<Result<Vec<_>>>()?;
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
