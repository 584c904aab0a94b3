//! Opens TCP or TLS connections to the other members.
//!
//! The handshake is not left to tonic, because each connection should use the certificate files as
//! they are at that moment, and the other side may have to match `--peer-cert-allowed-cn`.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::{ReloadingTls, tcp_keepalive};
use crate::config::MemberUrl;
use netpipe_base::{Error, Result};

/// The timeout for opening a gRPC connection, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

const DEFAULT_HTTP_PORT: u16 = 80;

/// Opens connections to members, each with the certificate that is current at that time.
#[derive(Debug, Clone)]
pub struct PeerConnector {
    tls: Option<Arc<ReloadingTls>>,
}

pub trait AsyncByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncByteStream for T {}

impl PeerConnector {
    pub fn new(tls: Option<Arc<ReloadingTls>>) -> Self {
        Self { tls }
    }

    /// Returns a gRPC channel to the member at `url` (`http://…` or `https://…`). It connects on
    /// first use, and reconnects after failures.
    pub fn lazy_grpc_channel(&self, url: &str) -> Result<Channel> {
        let (tls, authority) = match url.split_once("://") {
            Some(("https", authority)) => (Some(self.tls_config_or_error(url)?), authority),
            Some(("http", authority)) => (None, authority),
            _ => return Err(Error::usage(format!("`{url}` is not a member's URL"))),
        };

        // Give tonic an `http://` URL, because this connector does the TLS itself.
        let endpoint = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|cause| Error::usage(format!("`{url}` is not a URL")).with_cause(cause))?;
        let endpoint = endpoint.tcp_nodelay(true).connect_timeout(CONNECT_TIMEOUT);
        Ok(endpoint.connect_with_connector_lazy(Self { tls }))
    }

    /// Connects with or without TLS, as the URL's scheme says.
    pub async fn connect_to_url(&self, url: &MemberUrl) -> Result<Box<dyn AsyncByteStream>> {
        let tls = if url.tls { Some(self.tls_config_or_error(&url.to_string())?) } else { None };
        Self { tls }.connect(&url.host, url.port).await
    }

    fn tls_config_or_error(&self, url: &str) -> Result<Arc<ReloadingTls>> {
        self.tls.clone().ok_or_else(|| {
            let message = format!("cannot reach the member at {url}: there is no certificate");
            Error::usage(message).with_hint("pass --peer-cert-file and --peer-key-file")
        })
    }

    /// Connects to `host`. Uses TLS if this connector has a TLS configuration, and then also checks
    /// the server's allowed names.
    pub(super) async fn connect(&self, host: &str, port: u16) -> Result<Box<dyn AsyncByteStream>> {
        let stream = TcpStream::connect((host, port))
            .await
            .map_err(|cause| connect_error(host, port).with_cause(cause))?;
        let _ = stream.set_nodelay(true);
        tcp_keepalive::enable(&stream);
        tcp_keepalive::set_user_timeout(&stream);

        match &self.tls {
            Some(tls) => perform_handshake(tls, stream, host, port).await,
            None => Ok(Box::new(stream)),
        }
    }
}

async fn perform_handshake(
    tls: &ReloadingTls,
    tcp: TcpStream,
    host: &str,
    port: u16,
) -> Result<Box<dyn AsyncByteStream>> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|cause| connect_error(host, port).with_cause(cause))?;
    let stream =
        TlsConnector::from(tls.reload_and_get_client_config()?).connect(name, tcp).await.map_err(
            |cause| tls.log_handshake_failure(connect_error(host, port).with_cause(cause)),
        )?;

    let (_, session) = stream.get_ref();
    if let Err(error) = tls.check_allowed_names(session.peer_certificates()) {
        let prefix = connect_error(host, port).to_string();
        return Err(tls.log_handshake_failure(error.with_prefix(&prefix)));
    }
    Ok(Box::new(stream))
}

fn connect_error(host: &str, port: u16) -> Error {
    Error::failed(format!("cannot connect to {host}:{port}"))
}

/// tonic calls this whenever a channel from `lazy_grpc_channel` needs a connection.
impl Service<Uri> for PeerConnector {
    type Response = TokioIo<Box<dyn AsyncByteStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let host = uri.host().unwrap_or_default();
            let host = host.trim_start_matches('[').trim_end_matches(']');
            let result = connector.connect(host, uri.port_u16().unwrap_or(DEFAULT_HTTP_PORT)).await;
            result.map(TokioIo::new).map_err(io::Error::other)
        })
    }
}
