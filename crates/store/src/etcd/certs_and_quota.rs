//! Finds out whether a shared store is about to fill up, or its certificates to expire.
//!
//! Each member is sent one plain HTTP request for `/metrics`, which has the database's size and its
//! quota. The TLS handshake before it yields the member's certificates. All this is just advice, so
//! a member that does not answer in time is left out.
//!
//! The gRPC call `Status` cannot replace this: it has no quota before etcd 3.6, and some releases
//! allow it only for root.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use super::crypto_provider;
use super::dial::read_pem_file;
use crate::certificate::CertValiditySummary;
use crate::client_config::{KvClientConfig, QuotaUsage, StoreMemberHealthReport};

const METRICS_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The limit on a metrics response. etcd's metrics take about 200 kB.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

impl KvClientConfig {
    /// Fetches the certificates and quota usage of all members concurrently. Members that do not
    /// respond in time are omitted.
    pub fn fetch_member_health_reports(&self) -> Vec<StoreMemberHealthReport> {
        let Ok(config) = self.resolve_srv_endpoints() else {
            return Vec::new();
        };
        let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
            return Vec::new();
        };

        let mut requests = JoinSet::new();
        for endpoint in &config.endpoints {
            let url = endpoint.format_url(config.tls.is_configured());
            let config = config.clone();
            let request = async move {
                timeout(METRICS_FETCH_TIMEOUT, config.fetch_member_health_report(url)).await.ok()?
            };
            requests.spawn_on(request, runtime.handle());
        }
        let responses = runtime.block_on(requests.join_all());
        // Dropping the runtime would wait for a name lookup that hangs.
        runtime.shutdown_background();

        let mut members: Vec<_> = responses.into_iter().flatten().collect();
        members.sort_by(|a, b| a.url.cmp(&b.url));
        members
    }

    /// Requests `/metrics` from the member at `url`. Returns `None` if no connection can be set up.
    async fn fetch_member_health_report(&self, url: String) -> Option<StoreMemberHealthReport> {
        let mut chain = Vec::new();
        let (stream, host): (Box<dyn MemberStream>, _) = match url.split_once("://")? {
            ("unix", path) => (Box::new(UnixStream::connect(path).await.ok()?), "localhost"),
            ("http", address) => (Box::new(connect_tcp(address).await?), address),
            (_https, address) => {
                let connector = TlsConnector::from(Arc::new(self.build_rustls_config()?));
                let name = self.parse_server_name(address)?;
                let stream = connector.connect(name, connect_tcp(address).await?).await.ok()?;
                let (_, session) = stream.get_ref();
                let presented = session.peer_certificates().unwrap_or_default();
                chain.extend(presented.iter().filter_map(|der| CertValiditySummary::from_der(der)));
                (Box::new(stream), address)
            }
        };

        let usage = fetch_quota_usage(stream, host).await;
        Some(StoreMemberHealthReport { url, chain, usage })
    }

    fn parse_server_name(&self, address: &str) -> Option<ServerName<'static>> {
        let (host, _port) = address.rsplit_once(':')?;
        let unbracketed_host = host.trim_matches(['[', ']']);
        let name = self.tls.server_name.as_deref().unwrap_or(unbracketed_host);
        ServerName::try_from(name.to_owned()).ok()
    }

    /// Builds the TLS settings for the request. Returns `None` if a TLS file is unusable.
    fn build_rustls_config(&self) -> Option<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()
            .ok()?
            .dangerous()
            .with_custom_certificate_verifier(self.load_verifier().ok()?);
        let (Some(cert_path), Some(key_path)) = (&self.tls.cert, &self.tls.key) else {
            return Some(builder.with_no_client_auth());
        };

        let cert_pem = read_pem_file(cert_path).ok()?;
        let chain = CertificateDer::pem_slice_iter(&cert_pem).map_while(Result::ok);
        let key_pem = read_pem_file(key_path).ok()?;
        let key = PrivateKeyDer::from_pem_slice(&key_pem).ok()?;
        builder.with_client_auth_cert(chain.collect(), key).ok()
    }
}

trait MemberStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> MemberStream for T {}

async fn connect_tcp(address: &str) -> Option<TcpStream> {
    // One silent address of a name must not use up the time of the others.
    for socket_address in tokio::net::lookup_host(address).await.ok()? {
        let attempt = timeout(METRICS_FETCH_TIMEOUT / 2, TcpStream::connect(socket_address));
        if let Ok(Ok(socket)) = attempt.await {
            socket.set_nodelay(true).ok()?;
            return Some(socket);
        }
    }
    None
}

async fn fetch_quota_usage(stream: Box<dyn MemberStream>, host: &str) -> Option<QuotaUsage> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
    tokio::spawn(connection);

    let request = Request::get("/metrics").header(HOST, host).body(String::new()).ok()?;
    let response = sender.send_request(request).await.ok()?;
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.ok()?;
    parse_quota_usage(&String::from_utf8_lossy(&body.to_bytes()))
}

/// Extracts the used bytes and the quota from a metrics page. Returns `None` if either is missing,
/// or the quota is not positive.
fn parse_quota_usage(metrics: &str) -> Option<QuotaUsage> {
    let read_gauge = |name: &str| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.parse::<f64>().ok()
    };
    Some(QuotaUsage {
        // The quota of netpipe's server counts only live data, which a metric of its own reports.
        // etcd lacks that metric, and its quota counts the whole database file.
        used: read_gauge("netpipe_member_quota_used_bytes")
            .or_else(|| read_gauge("etcd_mvcc_db_total_size_in_bytes"))?,
        quota: read_gauge("etcd_server_quota_backend_bytes").filter(|quota| *quota > 0.0)?,
    })
}

#[cfg(test)]
mod tests {
    use super::parse_quota_usage;

    #[test]
    fn only_a_complete_and_positive_quota_counts() {
        let parse = |quota| {
            let used = "\netcd_mvcc_db_total_size_in_bytes 16384";
            let usage =
                parse_quota_usage(&format!("{used}\netcd_server_quota_backend_bytes {quota}"));
            usage.map(|usage| (usage.used, usage.quota))
        };
        assert_eq!(parse("2.147483648e+09\n"), Some((16384.0, 2_147_483_648.0)));
        assert_eq!(parse("2.14e\n"), None);
        assert_eq!(parse("-1\n"), None);
    }
}
