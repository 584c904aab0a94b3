//! Connects to a shared store, given its settings. Start at `KvClientConfig::connect`.
//!
//! A caller that can work without the store wants to know quickly whether it is usable. An accepted
//! connection does not prove that, because a member that is cut off from the majority accepts too.
//! With `probe_timeout`, the member must therefore answer a read. If `10.0.0.1` stays silent,
//! `10.0.0.2` is tried in parallel after at most 200 ms, and the first attempt to finish decides.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tonic::transport::{ClientTlsConfig, Endpoint, Identity};

use super::transport::FailoverTransport;
use super::{EtcdConnection, cert_verifier, srv};
use crate::MemberEndpointUrl;
use crate::client_config::KvClientConfig;
use netpipe_base::{Error, Result, ResultExt as _};

/// The interval of HTTP/2 pings on a connection in use. etcd rejects more than one ping in 5 s
/// (`--grpc-keepalive-min-time`).
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long to wait for the reply to an HTTP/2 ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for one member's first response before also trying the next member.
const NEXT_MEMBER_DIAL_DELAY: Duration = Duration::from_millis(200);

/// The usual locations of the system's trusted CA bundle.
const SYSTEM_CA_BUNDLE_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The client's TLS configuration, and the verifier for the server's certificate.
type TlsDialConfig = (ClientTlsConfig, Arc<dyn ServerCertVerifier>);

impl KvClientConfig {
    /// Connects to the first member that accepts a connection, and authenticates.
    ///
    /// Must be called in a tokio runtime, to which the connection then belongs.
    pub async fn connect(&self) -> Result<EtcdConnection> {
        let connection =
            EtcdConnection::new(self.resolve_and_build_transport()?, self.user.clone());
        connection.transport().ensure_connected().await?;
        connection.authenticate().await?;
        Ok(connection)
    }

    /// Returns a connection that connects on first use.
    pub fn connect_lazily(&self) -> Result<EtcdConnection> {
        Ok(EtcdConnection::new(self.resolve_and_build_transport()?, self.user.clone()))
    }

    /// Connects like `connect`. If `probe_timeout` is set, also requires a member to complete a
    /// linearizable read within that time, because a member without a quorum accepts connections
    /// too.
    pub(super) async fn connect_to_responsive_member(&self) -> Result<EtcdConnection> {
        let Some(time_limit) = self.probe_timeout else {
            return self.connect().await;
        };

        let config = self.resolve_srv_endpoints()?;
        let transport = config.build_transport()?;
        let member_count = u32::try_from(config.endpoints.len()).unwrap_or(u32::MAX);
        // Divide the time so that even the last attempt starts with a share of it left.
        let stagger = NEXT_MEMBER_DIAL_DELAY.min(time_limit / member_count.saturating_add(1));

        let race = config.connect_to_fastest_store_member(transport.clone(), stagger);
        match timeout(time_limit, race).await {
            Ok(result) => result,
            Err(_) => {
                Err(transport.unreachable_error(&format!("no response within {time_limit:?}")))
            }
        }
    }

    /// Connects to the members in parallel, starting one more attempt every `stagger`. Returns the
    /// result of the first attempt to finish, so that a frozen or unreachable member does not use
    /// up the timeout.
    async fn connect_to_fastest_store_member(
        mut self,
        first_transport: FailoverTransport,
        stagger: Duration,
    ) -> Result<EtcdConnection> {
        let mut attempts = JoinSet::new();
        attempts.spawn(self.build_connection_attempt_future(first_transport));

        loop {
            tokio::select! {
                Some(Ok(result)) = attempts.join_next() => return result,
                () = sleep(stagger) => {}
            }

            let has_untried_member = attempts.len() < self.endpoints.len();
            if has_untried_member {
                // A transport tries the first endpoint first, so move the next member there.
                self.endpoints.rotate_left(1);
                attempts.spawn(self.build_connection_attempt_future(self.build_transport()?));
            }
        }
    }

    /// Builds the future of one connection attempt through `transport`. `use<>` says that the
    /// future does not borrow `self`, so that it can be spawned.
    fn build_connection_attempt_future(
        &self,
        transport: FailoverTransport,
    ) -> impl Future<Output = Result<EtcdConnection>> + use<> {
        connect_and_wait_for_quorum(EtcdConnection::new(transport, self.user.clone()))
    }

    /// Resolves SRV endpoints and builds the transport, without connecting to any member.
    pub fn resolve_and_build_transport(&self) -> Result<FailoverTransport> {
        self.resolve_srv_endpoints()?.build_transport()
    }

    /// Returns a copy of the configuration with all endpoints resolved: adds the members from
    /// `member_provider`, and replaces each `srv:` endpoint by its DNS targets. After an SRV
    /// lookup, `server_name` defaults to the SRV domain, as in etcd, so that forged DNS responses
    /// cannot redirect the client.
    pub(super) fn resolve_srv_endpoints(&self) -> Result<Self> {
        let mut config = self.clone();
        config.endpoints.clear();

        for url in &self.list_member_urls() {
            let Some((domain, name)) = url.srv_domain_and_name() else {
                config.endpoints.push(url.clone());
                continue;
            };
            let srv_urls = srv::lookup_service_urls(srv::CLIENT_SERVICE_NAME, name, domain)?;
            let urls = srv_urls.iter().map(|url| url.parse());
            config.endpoints.extend(urls.collect::<Result<Vec<_>>>()?);
            config.tls.server_name.get_or_insert_with(|| domain.into());
        }
        Ok(config)
    }

    /// Returns the configured endpoints, followed by any further members from `member_provider`.
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl> {
        let provided = self.member_provider.iter().flat_map(|provider| provider.list_member_urls());
        let additional = provided.filter(|url| !self.endpoints.contains(url));
        self.endpoints.iter().cloned().chain(additional).collect()
    }

    /// Builds the transport from endpoints that are already resolved, unlike
    /// `resolve_and_build_transport`.
    fn build_transport(&self) -> Result<FailoverTransport> {
        let config = self.clone();
        Ok(FailoverTransport::new(
            self.list_member_endpoints()?,
            Box::new(move || config.list_member_endpoints()),
            self.dial_timeout,
            self.request_timeout,
        ))
    }

    /// Returns each member's URL with its gRPC endpoint settings. The transport calls this again
    /// later, when `member_provider` may know further members.
    fn list_member_endpoints(&self) -> Result<Vec<(String, Endpoint)>> {
        if self.endpoints.is_empty() {
            return Err(Error::usage("no member of the store is given"));
        }

        // An address without a scheme uses TLS if TLS is configured. The TLS files are read once,
        // and not at all if no configured endpoint uses TLS.
        let default_to_tls = self.tls.is_configured();
        let uses_tls =
            |url: &MemberEndpointUrl| url.format_url(default_to_tls).starts_with("https:");
        let tls =
            if self.endpoints.iter().any(uses_tls) { Some(self.load_tls_config()?) } else { None };

        let mut endpoints = Vec::new();
        for member in self.list_member_urls() {
            let url = member.format_url(default_to_tls);
            let member_tls = if uses_tls(&member) { tls.clone() } else { None };
            let endpoint = self.build_grpc_endpoint(&url, member_tls)?;
            endpoints.push((url, endpoint));
        }
        Ok(endpoints)
    }

    fn build_grpc_endpoint(&self, url: &str, tls: Option<TlsDialConfig>) -> Result<Endpoint> {
        let invalid_url_message = || format!("cannot use `{url}`");
        let endpoint = Endpoint::from_shared(url.to_owned())
            .or_fail_with(invalid_url_message)?
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        match tls {
            Some((tls_config, verifier)) => {
                endpoint.tls_config_with_verifier(tls_config, verifier).map_err(|cause| {
                    Error::failed("cannot use the TLS files")
                        .with_cause(cause)
                        .with_hint("they must be in PEM format: see --kv-cert and --kv-key")
                })
            }
            None => Ok(endpoint),
        }
    }

    fn load_tls_config(&self) -> Result<TlsDialConfig> {
        let identity = match (&self.tls.cert, &self.tls.key) {
            (Some(cert), Some(key)) => {
                Some(Identity::from_pem(read_pem_file(cert)?, read_pem_file(key)?))
            }
            (None, None) => None,
            _ => {
                return Err(Error::usage("a client certificate requires its key")
                    .with_hint("pass both --kv-cert and --kv-key, or neither"));
            }
        };

        let mut config = ClientTlsConfig::new()
            // etcd 3.4, and proxies in front of etcd, may not announce HTTP/2 by ALPN.
            .assume_http2(true)
            .timeout(self.dial_timeout);
        if let Some(name) = &self.tls.server_name {
            config = config.domain_name(name);
        }
        if let Some(identity) = identity {
            config = config.identity(identity);
        }
        Ok((config, self.load_verifier()?))
    }

    /// Builds the verifier of the members' certificates, from the CA file or else the system's CAs.
    pub(super) fn load_verifier(&self) -> Result<Arc<dyn ServerCertVerifier>> {
        let roots = match &self.tls.ca {
            Some(path) => read_ca_file(path)?,
            None => read_system_ca_bundle()?,
        };
        cert_verifier::build_server_verifier(&roots)
    }
}

async fn connect_and_wait_for_quorum(connection: EtcdConnection) -> Result<EtcdConnection> {
    connection.transport().ensure_connected().await?;
    connection.authenticate().await?;
    connection.wait_for_quorum().await;
    Ok(connection)
}

pub(super) fn read_pem_file(path: &Path) -> Result<Vec<u8>> {
    netpipe_base::file::read_key_file(path).or_file_error("read", path)
}

/// Reads a CA file. Fails if it has no certificate, because every server would then be rejected
/// with a misleading error.
fn read_ca_file(path: &Path) -> Result<Vec<u8>> {
    const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";
    let pem = read_pem_file(path)?;
    if String::from_utf8_lossy(&pem).contains(PEM_CERTIFICATE_HEADER) {
        Ok(pem)
    } else {
        Err(Error::usage(format!("there is no certificate in `{}`", path.display())).with_hint(
            format!(
                "--kv-cacert requires the CA's certificate in PEM format, which begins with \
                 {PEM_CERTIFICATE_HEADER}"
            ),
        ))
    }
}

/// Reads the first CA bundle that exists: the file that `SSL_CERT_FILE` names, or one in a usual
/// location.
fn read_system_ca_bundle() -> Result<Vec<u8>> {
    let from_env = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let usual_paths = SYSTEM_CA_BUNDLE_PATHS.into_iter().map(PathBuf::from);
    let bundle_path = from_env.into_iter().chain(usual_paths).find(|path| path.exists());
    match bundle_path {
        Some(path) => read_pem_file(&path),
        None => Err(Error::failed("this system has no trusted CA certificates")
            .with_hint("pass the store's CA certificate with --kv-cacert")),
    }
}
