//! `netpipe kv proxy`: turns the command line into the server crate's `ProxyConfig`.
//!
//! The command also stands in for `etcd grpc-proxy start`. So the options have etcd's names, Go's
//! `--flag=true` is understood in that case, and some of etcd's tuning options are accepted with
//! just a warning.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use nix::sys::prctl;
use nix::sys::signal::Signal;

use crate::client::KvConnectionArgs;
use crate::client::value_format::parse_duration;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging};
use netpipe_kv_server::config::MemberTlsConfig;
use netpipe_kv_server::proxy::{self, ProxyConfig, ProxyRegistrar};
use netpipe_kv_server::tls::TlsHandshakePolicy;
use netpipe_sys::boot;

/// Run a proxy that forwards requests from a local address to the members of a store
///
/// With a proxy, programs on a host without a member do not need a list of members. Requests are
/// spread over the members that respond, and watches of the same keys are merged into one watch on
/// a member. If that member fails, the watches continue on another member. Specify some members, of
/// netpipe or etcd, with --endpoints; the proxy discovers the others. If the store uses
/// authentication, this discovery needs a user for the proxy (--user). Clients always log in with
/// their own credentials.
///
/// If this host keeps its records in a shared store or in a member, the proxy admits only root.
/// Others need a client certificate (--trusted-ca-file), or --insecure.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv proxy --endpoints http://10.0.0.1:2379,http://10.0.0.2:2379
  netpipe kv proxy --endpoints https://10.0.0.1:2379 --cacert ca.crt \\
    --cert client.crt --key client.key --listen-addr unix:///run/netpipe/kv.sock
  netpipe kv proxy --endpoints http://10.0.0.1:2379 --namespace shop/
  etcdctl --endpoints 127.0.0.1:23790 get greeting")]
pub struct KvProxyArgs {
    /// The addresses to listen on, as HOST:PORT or unix:///PATH, separated by commas
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// The URL that clients receive when they request the member list
    #[arg(long, value_name = "URL")]
    advertise_client_url: Option<String>,
    /// Add this prefix to all keys, locks and elections, so that clients cannot see other keys
    #[arg(long, value_name = "PREFIX")]
    namespace: Option<String>,
    /// Register the proxy under this key; clients that request the member list receive all
    /// registered proxies
    #[arg(long, value_name = "PREFIX", requires_all = ["resolver_ttl", "advertise_client_url"])]
    resolver_prefix: Option<String>,
    /// The time for which a proxy stays registered after it stops
    #[arg(long, value_name = "SECONDS", requires = "resolver_prefix")]
    #[arg(value_parser = netpipe_console::seconds_parser::<u32>(1..=86_400))]
    resolver_ttl: Option<u32>,
    /// An additional address that serves only /health and /metrics
    #[arg(long, value_name = "ADDRESS")]
    metrics_addr: Option<String>,
    /// The interval between updates of the member list [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    endpoints_auto_sync_interval: Option<Duration>,
    /// The server certificate of the proxy
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// The private key of --cert-file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The CA certificates that sign client certificates; clients must then present a certificate
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// The certificate revocation list for clients
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<PathBuf>,
    /// Generate a self-signed certificate at startup
    #[arg(long, conflicts_with = "cert_file")]
    auto_tls: bool,
    /// The number of years for which the self-signed certificate is valid
    #[arg(long, value_name = "YEARS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    self_signed_cert_validity: u32,
    /// The directory for the self-signed certificate
    #[arg(long, value_name = "DIR", default_value = "default.proxy")]
    data_dir: PathBuf,
    /// The minimum TLS version for clients, TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    tls_min_version: String,
    /// The maximum TLS version for clients
    #[arg(long, value_name = "VERSION", default_value = "TLS1.3")]
    tls_max_version: String,
    /// The ciphers of TLS 1.2 for clients, separated by commas [default: all]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    listen_cipher_suites: Vec<String>,
    /// The maximum number of concurrent calls on one connection, up to the default
    #[arg(long, value_name = "N", default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    max_concurrent_streams: u32,
    /// The idle time after which a client is pinged; 0 disables pings
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    grpc_keepalive_interval: Duration,
    /// The time that a client has to answer a ping
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    grpc_keepalive_timeout: Duration,
    /// The maximum size of a request in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 2 << 20)]
    max_send_bytes: u32,
    /// Admit all users, and allow listening without TLS on addresses that other hosts can reach
    #[arg(long)]
    insecure: bool,
    /// End with the process that started this one.
    #[arg(long, hide = true)]
    with_parent: bool,
    /// etcd's name for -vv.
    #[arg(long, hide = true)]
    debug: bool,
    #[command(flatten)]
    ignored: IgnoredEtcdFlags,
}

/// Options that tune etcd's proxy and have no counterpart here. Those that promise clients something,
/// such as --experimental-leasing-prefix, are refused.
#[derive(Debug, Args)]
struct IgnoredEtcdFlags {
    #[arg(long, hide = true)]
    dial_keepalive_time: Option<String>,
    #[arg(long, hide = true)]
    dial_keepalive_timeout: Option<String>,
    #[arg(long, hide = true)]
    grpc_keepalive_min_time: Option<String>,
    #[arg(long, hide = true)]
    max_recv_bytes: Option<String>,
    #[arg(long, hide = true)]
    enable_pprof: bool,
    #[arg(long, hide = true)]
    insecure_discovery: bool,
    #[arg(long, hide = true)]
    permit_without_stream: bool,
}

impl IgnoredEtcdFlags {
    fn warn_if_set(&self, out: &ConsolePrinter) {
        let flags = [
            ("dial-keepalive-time", self.dial_keepalive_time.is_some()),
            ("dial-keepalive-timeout", self.dial_keepalive_timeout.is_some()),
            ("grpc-keepalive-min-time", self.grpc_keepalive_min_time.is_some()),
            ("max-recv-bytes", self.max_recv_bytes.is_some()),
            ("enable-pprof", self.enable_pprof),
            ("insecure-discovery", self.insecure_discovery),
            ("permit-without-stream", self.permit_without_stream),
        ];

        for (name, _) in flags.iter().filter(|(_, is_given)| *is_given) {
            out.print_warning(&format!("--{name} has no effect here"));
        }
    }
}

/// Rewrites a Go-style boolean flag for clap: `--flag=true` becomes `--flag`, and `--flag=false` is
/// dropped. Other arguments are unchanged.
pub(super) fn normalize_go_bool_flag(arg: OsString) -> Option<OsString> {
    let is_bool_flag = |name| {
        KvProxyArgs::augment_args(clap::Command::new("proxy"))
            .get_arguments()
            .any(|option| option.get_long() == Some(name) && !option.get_action().takes_values())
    };

    let flag = arg.to_str().and_then(|text| text.strip_prefix("--"));
    match flag.and_then(|flag| flag.split_once('=')) {
        Some((name, "true")) if is_bool_flag(name) => Some(format!("--{name}").into()),
        Some((name, "false")) if is_bool_flag(name) => None,
        _ => Some(arg),
    }
}

/// The default for `--endpoints-auto-sync-interval`. Also used if the option is 0, which is etcd's
/// default.
const DEFAULT_SYNC_INTERVAL: Duration = Duration::from_secs(30);

const SELF_SIGNED_CERT_SUBDIR: &str = "fixtures/proxy";

impl KvProxyArgs {
    pub fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        out: &ConsolePrinter,
    ) -> Result<()> {
        if self.with_parent {
            prctl::set_pdeathsig(Signal::SIGTERM)
                .or_fail_with(|| "cannot monitor the parent process".into())?;
        }

        self.ignored.warn_if_set(out);
        logging::init_server_log(
            if self.debug { "debug" } else { "warn" },
            ConsolePrinter::print_json_log_line,
        );

        let config = self.into_config(connect, global)?;
        netpipe_sys::watch::new_current_thread_runtime()?.block_on(proxy::run_proxy(config))
    }

    fn into_config(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
    ) -> Result<ProxyConfig> {
        let client_config = connect.resolve_client_config(global)?.ok_or_else(|| {
            Error::usage("this host uses a local store, and no members are specified")
                .with_hint("specify members with --endpoints")
        })?;
        let tls = self.tls_config();
        let tls_policy = TlsHandshakePolicy::new(
            &self.tls_min_version,
            &self.tls_max_version,
            &self.listen_cipher_suites,
        )?;
        let resolver = self.registrar();
        let sync_interval = self.endpoints_auto_sync_interval;
        let listen = proxy::parse_listen_addresses("--listen-addr", &self.listen_addr, &tls)?;
        let gate = (!self.insecure)
            .then(|| super::root_only::build_root_only_check_for_proxy(global, &listen, &tls))
            .transpose()?;

        Ok(ProxyConfig {
            client_config,
            sync_interval: sync_interval
                .filter(|interval| !interval.is_zero())
                .unwrap_or(DEFAULT_SYNC_INTERVAL),
            listen,
            listen_metrics: match &self.metrics_addr {
                Some(text) => proxy::parse_listen_addresses("--metrics-addr", text, &tls)?,
                None => Vec::new(),
            },
            namespace: self.namespace.unwrap_or_default(),
            name: configured_or_system_host_name(global)?,
            resolver,
            advertise: self.advertise_client_url,
            tls,
            tls_policy,
            directory: self.data_dir.join(SELF_SIGNED_CERT_SUBDIR),
            insecure: self.insecure,
            gate,
            max_request_bytes: self.max_send_bytes as usize,
            max_streams: self.max_concurrent_streams,
            keepalive: (self.grpc_keepalive_interval, self.grpc_keepalive_timeout),
        })
    }

    /// Returns how the proxy registers itself in the store, or `None` without `--resolver-prefix`.
    fn registrar(&self) -> Option<ProxyRegistrar> {
        let namespace = self.namespace.as_deref().unwrap_or_default();
        let prefix = self.resolver_prefix.as_ref()?;
        Some(ProxyRegistrar { prefix: format!("{namespace}{prefix}"), ttl: self.resolver_ttl? })
    }

    fn tls_config(&self) -> MemberTlsConfig {
        let days = self.self_signed_cert_validity * 365;
        MemberTlsConfig {
            cert: self.cert_file.clone(),
            key: self.key_file.clone(),
            client_auth: self.trusted_ca_file.is_some(),
            ca: self.trusted_ca_file.clone(),
            crl: self.client_crl_file.clone(),
            self_signed_days: self.auto_tls.then_some(days),
            ..MemberTlsConfig::default()
        }
    }
}

fn configured_or_system_host_name(global: &GlobalOptions) -> Result<String> {
    match global.with_settings_file_defaults()?.host_name {
        Some(host_name) => Ok(host_name),
        None => boot::read_hostname(),
    }
}
