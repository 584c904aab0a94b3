//! The way to the members of a store: addresses, time limits, TLS.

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
use netpipe_base::{Error, Result, ResultExt as _, strip_bom};

/// How often a connection in use is asked for a sign of life; etcd refuses more than one in 5 s
/// (`--grpc-keepalive-min-time`).
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long that sign may take.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one member has to answer a first question before the next one is asked too.
const NEXT_MEMBER_DIAL_DELAY: Duration = Duration::from_millis(200);

/// Where systems keep the certificates they trust.
const SYSTEM_CA_BUNDLE_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// This side's certificate, and what the other's is checked with.
type TlsConfigAndVerifier = (ClientTlsConfig, Arc<dyn ServerCertVerifier>);

impl KvClientConfig {
    /// Connects to the first member that takes a connection, and says who asks.
    ///
    /// It needs a tokio runtime, in which the connection then lives.
    pub async fn connect(&self) -> Result<EtcdConnection> {
        let connection =
            EtcdConnection::new(self.resolve_and_build_transport()?, self.user.clone());
        connection.transport().ensure_connected().await?;
        connection.authenticate().await?;
        Ok(connection)
    }

    /// A connection that is made when it is needed first.
    pub fn connect_lazily(&self) -> Result<EtcdConnection> {
        Ok(EtcdConnection::new(
            self.resolve_and_build_transport()?,
            self.user.clone(),
        ))
    }

    /// The same, with a limit only to a store that answers within it: a member without a majority
    /// takes connections too.
    pub(super) async fn connect_to_responsive_member(&self) -> Result<EtcdConnection> {
        let Some(limit) = self.answer_within else {
            return self.connect().await;
        };
        let mut access = self.resolve_srv_endpoints()?;
        let way = access.build_transport()?;
        let mut first = Some(way.clone());
        let members = u32::try_from(access.endpoints.len()).unwrap_or(u32::MAX);
        let stagger = NEXT_MEMBER_DIAL_DELAY.min(limit / members.saturating_add(1));
        let answered = async {
            // A member that is frozen or cut off must not use up the time of the others.
            let mut tries = JoinSet::new();
            loop {
                if tries.len() < access.endpoints.len() {
                    let way = first.take().map_or_else(|| access.build_transport(), Ok)?;
                    tries.spawn(connect_and_wait_for_quorum(EtcdConnection::new(
                        way,
                        self.user.clone(),
                    )));
                    access.endpoints.rotate_left(1);
                }
                tokio::select! {
                    Some(Ok(done)) = tries.join_next() => return done,
                    () = sleep(stagger) => {}
                }
            }
        };
        let silent = |_| Err(way.unreachable_error(&format!("no answer within {limit:?}")));
        timeout(limit, answered).await.unwrap_or_else(silent)
    }

    /// The way to the members; nothing is sent to them yet.
    pub fn resolve_and_build_transport(&self) -> Result<FailoverTransport> {
        self.resolve_srv_endpoints()?.build_transport()
    }

    /// The same with the members that the DNS has for a domain. Their certificates must be for that domain,
    /// as etcd has it: whoever forges answers of the DNS has none.
    pub(super) fn resolve_srv_endpoints(&self) -> Result<Self> {
        let mut access = self.clone();
        access.endpoints.clear();
        for url in &self.list_member_urls() {
            let Some((domain, name)) = url.srv_domain_and_name() else {
                access.endpoints.push(url.clone());
                continue;
            };
            let found = srv::lookup_service_urls(srv::CLIENT_SERVICE_NAME, name, domain)?;
            let urls = found.iter().map(|url| url.parse());
            access.endpoints.extend(urls.collect::<Result<Vec<_>>>()?);
            access.tls.server_name.get_or_insert_with(|| domain.into());
        }
        Ok(access)
    }

    /// The given members, and behind them those that only the directory has.
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl> {
        let current = self.directory.iter().flat_map(|it| it.list_member_urls());
        let new = current.filter(|url| !self.endpoints.contains(url));
        self.endpoints.iter().cloned().chain(new).collect()
    }

    fn build_transport(&self) -> Result<FailoverTransport> {
        let access = self.clone();
        Ok(FailoverTransport::new(
            self.build_grpc_endpoints()?,
            Box::new(move || access.build_grpc_endpoints()),
            self.dial_timeout,
            self.request_timeout,
        ))
    }

    /// Each member's URL, with what is needed to connect to it.
    fn build_grpc_endpoints(&self) -> Result<Vec<(String, Endpoint)>> {
        if self.endpoints.is_empty() {
            return Err(Error::usage("no member of the store is given"));
        }
        let secured = self.tls.is_configured();
        let encrypts = |url: &MemberEndpointUrl| url.format_url(secured).starts_with("https:");
        let tls = if self.endpoints.iter().any(encrypts) {
            Some(self.load_tls_config()?)
        } else {
            None
        };
        let endpoints = self.list_member_urls().into_iter().map(|url| {
            let text = url.format_url(secured);
            let tls = tls.clone().filter(|_| encrypts(&url));
            let endpoint = self.build_grpc_endpoint(&text, tls)?;
            Ok((text, endpoint))
        });
        endpoints.collect()
    }

    fn build_grpc_endpoint(
        &self,
        url: &str,
        tls: Option<TlsConfigAndVerifier>,
    ) -> Result<Endpoint> {
        let cannot = || format!("cannot use `{url}`");
        let endpoint = Endpoint::from_shared(url.to_owned())
            .or_fail_with(cannot)?
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        match tls {
            Some((own, servers)) => {
                let secured = endpoint.tls_config_with_verifier(own, servers);
                secured.map_err(|cause| {
                    Error::failed("cannot use the files of TLS")
                        .with_cause(cause)
                        .with_hint("they are PEM: see --kv-cert and --kv-key")
                })
            }
            None => Ok(endpoint),
        }
    }

    fn load_tls_config(&self) -> Result<TlsConfigAndVerifier> {
        let own = match (&self.tls.cert, &self.tls.key) {
            (Some(cert), Some(key)) => Some(Identity::from_pem(
                read_pem_file(cert)?,
                read_pem_file(key)?,
            )),
            (None, None) => None,
            _ => {
                return Err(Error::usage("a certificate and its key go together")
                    .with_hint("give both --kv-cert and --kv-key, or neither"));
            }
        };
        let mut config = ClientTlsConfig::new()
            // etcd 3.4 and proxies in front of one may not name HTTP/2 in the handshake.
            .assume_http2(true)
            .timeout(self.dial_timeout);
        if let Some(name) = &self.tls.server_name {
            config = config.domain_name(name);
        }
        if let Some(own) = own {
            config = config.identity(own);
        }
        Ok((config, self.load_verifier()?))
    }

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
    let read = std::fs::read(path).map(strip_bom);
    read.or_file_error("read", path)
}

/// Reads the certificates of CAs. With none, every server would be refused for its own.
fn read_ca_file(path: &Path) -> Result<Vec<u8>> {
    const PEM_CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";
    let pem = read_pem_file(path)?;
    if String::from_utf8_lossy(&pem).contains(PEM_CERTIFICATE_HEADER) {
        Ok(pem)
    } else {
        Err(
            Error::usage(format!("there is no certificate in `{}`", path.display())).with_hint(format!(
                "--kv-cacert takes the CA's own in PEM, which begins with {PEM_CERTIFICATE_HEADER}"
            )),
        )
    }
}

fn read_system_ca_bundle() -> Result<Vec<u8>> {
    let given = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let known = SYSTEM_CA_BUNDLE_PATHS.into_iter().map(PathBuf::from);
    let found = given.into_iter().chain(known).find(|path| path.exists());
    match found {
        Some(path) => read_pem_file(&path),
        None => Err(Error::failed("this system has no trusted CA certificates")
            .with_hint("give the store's own with --kv-cacert")),
    }
}
