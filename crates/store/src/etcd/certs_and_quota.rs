//! Finds out whether a shared store is about to fill up, or its certificates to expire.
//!
//! Each member is sent one plain HTTP request for `/metrics`, which has the database's size and its
//! quota. The TLS handshake before it yields the member's certificates. All this is just advice, so
//! a member that does not answer in time is left out.
//!
//! The gRPC call `Status` cannot replace this: it has no quota before etcd 3.6, and some releases
//! allow it only for root.

use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, Stream};

use super::crypto_provider;
use super::dial::read_pem_file;
use crate::certificate::CertNamesAndExpiry;
use crate::client_config::{KvClientConfig, MemberCertsAndQuota, QuotaUsage};

const METRICS_FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The limit on a metrics response. etcd's metrics take about 200 kB.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;

impl KvClientConfig {
    /// Fetches the certificates and quota usage of all members concurrently. Members that do not
    /// respond in time are omitted.
    pub fn fetch_certs_and_quotas(&self) -> Vec<MemberCertsAndQuota> {
        let Ok(config) = self.resolve_srv_endpoints() else {
            return Vec::new();
        };
        let (sender, receiver) = mpsc::channel();
        for endpoint in &config.endpoints {
            let url = endpoint.format_url(config.tls.is_configured());
            let config = config.clone();
            let sender = sender.clone();
            let _ = std::thread::Builder::new()
                .spawn(move || sender.send(config.fetch_member_certs_and_quota(url)));
        }
        drop(sender);

        let deadline = Instant::now() + METRICS_FETCH_TIMEOUT;
        let mut members = Vec::new();
        while let Ok(result) =
            receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            members.extend(result);
        }
        members.sort_by(|a, b| a.url.cmp(&b.url));
        members
    }

    /// Requests `/metrics` from the member at `url`. Returns `None` if no connection can be set up.
    fn fetch_member_certs_and_quota(&self, url: String) -> Option<MemberCertsAndQuota> {
        let usage = match url.split_once("://")? {
            ("unix", path) => fetch_quota_usage(connect_unix(path)?, "localhost"),
            ("http", address) => fetch_quota_usage(connect_tcp(address)?, address),
            (_https, address) => return self.fetch_over_tls(&url, address),
        };
        Some(MemberCertsAndQuota { url, chain: Vec::new(), usage })
    }

    /// Requests `/metrics` from `address`, and also returns the certificates that it presents.
    fn fetch_over_tls(&self, url: &str, address: &str) -> Option<MemberCertsAndQuota> {
        let mut tls = self.build_tls_client(address)?;
        let mut socket = connect_tcp(address)?;
        let usage = fetch_quota_usage(Stream::new(&mut tls, &mut socket), address);
        drop(socket);

        let presented = tls.peer_certificates().unwrap_or_default();
        let chain = presented.iter().filter_map(|der| CertNamesAndExpiry::from_der(der));
        Some(MemberCertsAndQuota { url: url.to_owned(), chain: chain.collect(), usage })
    }

    fn build_tls_client(&self, address: &str) -> Option<ClientConnection> {
        let config = self.build_rustls_config()?;
        let (host, _port) = address.rsplit_once(':')?;
        let unbracketed_host = host.trim_matches(['[', ']']);
        let name = self.tls.server_name.as_deref().unwrap_or(unbracketed_host);
        let server_name = ServerName::try_from(name.to_owned()).ok()?;
        ClientConnection::new(Arc::new(config), server_name).ok()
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

fn connect_unix(path: &str) -> Option<UnixStream> {
    let socket = UnixStream::connect(path).ok()?;
    socket.set_read_timeout(Some(METRICS_FETCH_TIMEOUT)).ok()?;
    Some(socket)
}

fn connect_tcp(address: &str) -> Option<TcpStream> {
    let mut addresses = address.to_socket_addrs().ok()?;
    let socket = addresses.find_map(|socket_address| {
        TcpStream::connect_timeout(&socket_address, METRICS_FETCH_TIMEOUT / 2).ok()
    })?;
    socket.set_read_timeout(Some(METRICS_FETCH_TIMEOUT)).ok()?;
    socket.set_nodelay(true).ok()?;
    Some(socket)
}

fn fetch_quota_usage(mut stream: impl Read + Write, host: &str) -> Option<QuotaUsage> {
    // Use HTTP/1.0, so that the response is not chunked.
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;

    // Ignore read errors and use the complete lines, because a server may close the connection
    // without a TLS `close_notify`.
    let mut response = Vec::new();
    let _ = stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response);
    parse_quota_usage(&String::from_utf8_lossy(&response))
}

/// Extracts the used bytes and the quota from a metrics page. Returns `None` if either is missing,
/// or the quota is not positive.
fn parse_quota_usage(metrics: &str) -> Option<QuotaUsage> {
    let read_gauge = |name: &str| {
        let (_, rest) = metrics.split_once(&format!("\n{name} "))?;
        let (value, _) = rest.split_once('\n')?;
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
        // Without its newline, the value may have been cut off.
        assert_eq!(parse("2.14"), None);
        assert_eq!(parse("-1\n"), None);
    }
}
