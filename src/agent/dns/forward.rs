//! Questions that the agent's DNS server passes on to other servers.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use crate::ops::dns::docker::{self, Sandbox};
use crate::ops::dns::{self, Asker};

pub const PORT: u16 = 53;

/// The time in which another server must answer.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// The same for Docker's, which may pass the question back, or on to a second server.
const DOCKERS: Duration = Duration::from_secs(5);

/// The time in which Docker answers for a name of its own. Clients wait 5 s for the agent's answer after it.
const DOCKERS_OWN: Duration = Duration::from_secs(2);

/// The longest question, and the longest answer in a datagram (RFC 6891 section 6.2.5).
pub const DATAGRAM: usize = 4096;

/// The questions that are passed on at once; more fail, and are asked again.
const AT_ONCE: usize = 256;

/// A question by its asker and its id.
type Id = (IpAddr, [u8; 2]);

pub struct Forwarder {
    free: Semaphore,
    /// The questions that Docker is being asked. It passes them back if the agent is its own server.
    with_docker: Mutex<HashSet<Id>>,
}

/// A question's entry in [`Forwarder::with_docker`].
struct WithDocker<'f>(&'f Mutex<HashSet<Id>>, Id);

impl Drop for WithDocker<'_> {
    fn drop(&mut self) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.remove(&self.1);
    }
}

impl Forwarder {
    pub fn new() -> Self {
        Self {
            free: Semaphore::new(AT_ONCE),
            with_docker: Mutex::default(),
        }
    }

    /// The answer of Docker's server in the asker's sandbox, or else of the host's servers.
    pub async fn forward(
        &self,
        question: &[u8],
        asker: Asker,
        sandbox: Option<&Sandbox>,
    ) -> Option<Vec<u8>> {
        let _place = self.free.try_acquire().ok()?;
        let id = (asker.address, *question.first_chunk()?);
        if let Some(sandbox) = sandbox
            && let Some(_entry) = self.enter(id)
        {
            let socket = sandbox.run(|| Socket::to(docker::SERVER, asker.by_tcp))?;
            return socket.ok()?.answer(docker::SERVER, question, DOCKERS).await;
        }
        for server in dns::upstream(asker.server.ip()) {
            if let Ok(socket) = Socket::to(server, asker.by_tcp)
                && let Some(answer) = socket.answer(server, question, PATIENCE).await
            {
                return Some(answer);
            }
        }
        None
    }

    /// Docker's answer, if the name is one of its own.
    pub async fn known_to_docker(
        &self,
        question: &[u8],
        asker: Asker,
        sandbox: Option<&Sandbox>,
    ) -> Option<Vec<u8>> {
        let asked = async {
            let told = self.forward(question, asker, sandbox).await?;
            if dns::has_records(&told) {
                return Some(told);
            }
            // It has no IPv6 address of most of its names, and may say the same of unknown ones.
            let for_ipv4 = dns::for_ipv4(question).filter(|other| other != question)?;
            let addresses = self.forward(&for_ipv4, asker, sandbox).await?;
            dns::has_records(&addresses).then_some(told)
        };
        tokio::time::timeout(DOCKERS_OWN, asked).await.ok()?
    }

    /// None for a question that Docker has already.
    fn enter(&self, id: Id) -> Option<WithDocker<'_>> {
        let mut all = self
            .with_docker
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.insert(id).then(|| WithDocker(&self.with_docker, id))
    }
}

/// A socket for one question: with a port of its own, nobody else can guess where the answer has to go.
enum Socket {
    Stream(TcpSocket),
    Datagram(std::net::UdpSocket),
}

impl Socket {
    fn to(server: IpAddr, by_tcp: bool) -> io::Result<Self> {
        match (server, by_tcp) {
            (IpAddr::V4(_), true) => TcpSocket::new_v4().map(Self::Stream),
            (IpAddr::V6(_), true) => TcpSocket::new_v6().map(Self::Stream),
            (IpAddr::V4(_), false) => std::net::UdpSocket::bind("0.0.0.0:0").map(Self::Datagram),
            (IpAddr::V6(_), false) => std::net::UdpSocket::bind("[::]:0").map(Self::Datagram),
        }
    }

    async fn answer(self, server: IpAddr, question: &[u8], patience: Duration) -> Option<Vec<u8>> {
        let asked = self.ask(SocketAddr::new(server, PORT), question);
        tokio::time::timeout(patience, asked).await.ok()?.ok()
    }

    async fn ask(self, to: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
        match self {
            Self::Stream(socket) => {
                let mut stream = socket.connect(to).await?;
                send(&mut stream, question).await?;
                framed(&mut stream).await
            }
            Self::Datagram(socket) => {
                socket.set_nonblocking(true)?;
                let socket = UdpSocket::from_std(socket)?;
                socket.connect(to).await?;
                socket.send(question).await?;
                let mut answer = vec![0; DATAGRAM];
                let length = socket.recv(&mut answer).await?;
                answer.truncate(length);
                Ok(answer)
            }
        }
    }
}

/// One message by TCP (RFC 1035 section 4.2.2).
pub async fn framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn send(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}
