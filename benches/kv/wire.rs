//! A minimal gRPC client, because its CPU time is taken from the server that is measured. A request
//! leaves in one write, as from etcd's own client.

use h2::client::{Builder, SendRequest};
use netpipe_base::{Error, Result};
use prost::Message;
use prost::bytes::{BufMut as _, Bytes, BytesMut};
use tokio::net::TcpStream;
use tonic::codegen::http::{HeaderMap, Request, Uri, header};

/// The length of a message's prefix: a compression flag, and the message's length.
const PREFIX: usize = 5;

/// A connection, which its clones share.
#[derive(Clone)]
pub struct RawGrpcConnection {
    requests: SendRequest<Bytes>,
    url: String,
}

impl RawGrpcConnection {
    pub async fn open(url: &str) -> Result<Self> {
        let address = url.trim_start_matches("http://");
        let stream = TcpStream::connect(address).await.map_err(lost)?;
        stream.set_nodelay(true).map_err(lost)?;
        let built = Builder::new().handshake(stream).await;
        let (requests, connection) = built.map_err(lost)?;
        tokio::spawn(connection);
        Ok(Self { requests, url: url.to_owned() })
    }

    pub async fn call<M: Message + Default>(&self, path: &str, asked: &impl Message) -> Result<M> {
        let uri = format!("{}/{path}", self.url).parse::<Uri>();
        let request = Request::post(uri.map_err(lost)?)
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers")
            .body(())
            .map_err(lost)?;
        let mut free = self.requests.clone().ready().await.map_err(lost)?;
        let (answer, mut body) = free.send_request(request, false).map_err(lost)?;
        body.send_data(framed(asked), true).map_err(lost)?;
        let (head, mut body) = answer.await.map_err(lost)?.into_parts();
        let mut message = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(lost)?;
            let freed = body.flow_control().release_capacity(data.len());
            freed.map_err(lost)?;
            message.extend_from_slice(&data);
        }
        let trailers = body.trailers().await.map_err(lost)?;
        check(trailers.as_ref().unwrap_or(&head.headers))?;
        M::decode(message.get(PREFIX..).unwrap_or_default()).map_err(lost)
    }
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + length);
    framed.put_u8(0);
    framed.put_u32(length as u32);
    message.encode_raw(&mut framed);
    framed.freeze()
}

fn check(trailers: &HeaderMap) -> Result<()> {
    let said = |name| trailers.get(name).map(|value| value.as_bytes());
    if said("grpc-status") == Some(b"0") {
        return Ok(());
    }
    let text = String::from_utf8_lossy(said("grpc-message").unwrap_or(b"nothing"));
    Err(Error::failed(format!("the server said: {text}")))
}

fn lost(cause: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::failed("the connection failed").with_cause(cause)
}
