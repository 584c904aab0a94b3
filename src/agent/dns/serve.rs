//! The serving of a UDP socket and of a TCP listener.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::Server;
use super::forward::{DATAGRAM, PATIENCE, framed, send};
use crate::ops::dns::{self, Asker, Reply};

/// The pause after a connection that could not be accepted, for lack of descriptors.
const NO_ROOM: Duration = Duration::from_secs(1);

impl Server {
    pub(super) async fn datagrams(self: Arc<Self>, socket: Arc<UdpSocket>, own: IpNetwork) {
        let mut question = [0; DATAGRAM];
        loop {
            // Errors are of earlier answers that nobody waited for.
            let Ok((length, from)) = socket.recv_from(&mut question).await else {
                continue;
            };
            // Others than the bridge's own segment get no answer, so that nobody else is sent any.
            if !own.contains(from.ip()) {
                continue;
            }
            let (this, socket, question) = (
                Arc::clone(&self),
                Arc::clone(&socket),
                question[..length].to_vec(),
            );
            tokio::spawn(async move {
                let Ok(_place) = this.held.try_acquire() else {
                    return;
                };
                if let Some(answer) = this.answer(question, (own, from.ip()), false).await {
                    let _ = socket.send_to(&answer, from).await;
                }
            });
        }
    }

    pub(super) async fn streams(self: Arc<Self>, listener: TcpListener, own: IpNetwork) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                tokio::time::sleep(NO_ROOM).await;
                continue;
            };
            if own.contains(from.ip()) {
                let this = Arc::clone(&self);
                tokio::spawn(async move {
                    let Ok(_place) = this.held.try_acquire() else {
                        return;
                    };
                    let asked = this.stream(stream, (own, from.ip()));
                    let _ = tokio::time::timeout(PATIENCE * 2, asked).await;
                });
            }
        }
    }

    /// One question by TCP (RFC 1035 section 4.2.2).
    async fn stream(
        self: &Arc<Self>,
        mut stream: TcpStream,
        ends: (IpNetwork, IpAddr),
    ) -> io::Result<()> {
        let question = framed(&mut stream).await?;
        if let Some(answer) = self.answer(question, ends, true).await {
            send(&mut stream, &answer).await?;
        }
        Ok(())
    }

    /// Answers containers and this host. Other machines on the segment have servers of their own.
    async fn answer(
        self: &Arc<Self>,
        question: Vec<u8>,
        (own, from): (IpNetwork, IpAddr),
        by_tcp: bool,
    ) -> Option<Vec<u8>> {
        let asker = Asker {
            address: from,
            server: own,
            by_tcp,
        };
        self.names.follow_copy().await;
        // A container's start waits for the probe, and the names may not have that container yet.
        if !dns::is_probe(&question) && from != own.ip() && !self.names.knows(from).await {
            return None;
        }
        let (reply, sandbox) = {
            let names = self.names.read();
            let reply = dns::answer(&names, &question, asker);
            (reply, names.sandbox_of(from).cloned())
        };
        let sandbox = sandbox.as_ref();
        let others = self.others.forward(&question, asker, sandbox);
        match reply {
            Reply::Answer(answer) => Some(answer),
            Reply::AfterDocker(answer) => {
                let dockers = self.others.known_to_docker(&question, asker, sandbox);
                dockers.await.or(Some(answer))
            }
            Reply::Nothing => None,
            Reply::Forward => others.await.or_else(|| dns::failure(&question)),
        }
    }
}
