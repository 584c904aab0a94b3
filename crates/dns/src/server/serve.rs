//! The serving of a UDP socket and of a TCP listener.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::IpNetwork;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::Server;
use super::exchange::{receive, send};
use super::limits::Backlog;
use super::sockets::Sockets;
use crate::{Account, Asker, DATAGRAM};
use netpipe_spec::TenantName;
use netpipe_sys::inherited::Kept;

/// The pause after a connection that could not be accepted, for lack of descriptors.
const NO_ROOM: Duration = Duration::from_secs(1);

/// The time in which a connection must bring its next question, and take an answer (RFC 7766 section 6.2.3).
const IDLE: Duration = Duration::from_secs(10);

/// The open questions of one connection; the next ones are read when these have their answers.
const PIPELINED: usize = 128;

/// The datagrams that are read before other work has its turn.
const READS: usize = 1024;

/// The bytes of datagrams that the kernel keeps for the server. Its default holds about 250 questions.
const RECEIVED: usize = 4 << 20;

/// The bytes that the kernel keeps of answers that a connection's client does not read.
const UNREAD: usize = 32 << 10;

/// Where a socket listens.
pub(super) struct At {
    pub(super) place: Place,
    pub(super) address: IpNetwork,
}

/// The network namespace of a socket.
pub(super) enum Place {
    Host,
    Router(TenantName),
    /// By its cookie.
    Container(u64),
}

impl At {
    pub(super) fn tenant(&self) -> Option<&TenantName> {
        match &self.place {
            Place::Router(tenant) => Some(tenant),
            _ => None,
        }
    }
}

/// The server answers at an address until this is dropped. Its open questions and connections end then too, since each
/// socket would keep a deleted router alive.
pub(super) struct Serving {
    _kept: [Kept; 2],
    pub(super) tasks: JoinSet<()>,
}

impl Server {
    pub(super) fn serve(self: &Arc<Self>, sockets: Sockets, at: At) -> io::Result<Serving> {
        let (socket, listener, kept) = sockets.register()?;
        let (this, at, mut tasks) = (Arc::clone(self), Arc::new(at), JoinSet::new());
        tasks.spawn(async move {
            tokio::join!(
                this.datagrams(Arc::new(socket), &at),
                this.streams(listener, &at)
            );
        });
        Ok(Serving { _kept: kept, tasks })
    }

    /// The account of a client. Others than the bridge's own segment, or the tenant's subnets, have none
    /// and get no answer, so that nobody else is sent any.
    fn account(&self, at: &At, client: IpAddr) -> Option<Account> {
        if let Place::Container(cookie) = at.place {
            return Some(Account::Container(cookie));
        }
        let known = self.names.read();
        let names = known.of(at.tenant())?;
        let is_near = at.address.contains(client) || names.network_at(client).is_some();
        is_near.then(|| names.account(client))
    }

    async fn datagrams(self: &Arc<Self>, socket: Arc<UdpSocket>, at: &Arc<At>) {
        if setsockopt(&*socket, sockopt::RcvBufForce, &RECEIVED).is_err() {
            let _ = setsockopt(&*socket, sockopt::RcvBuf, &RECEIVED);
        }
        let (mut backlog, mut open) = (Backlog::new(), JoinSet::new());
        while !backlog.is_empty() || reaping(&mut open, socket.readable()).await.is_ok() {
            while open.try_join_next().is_some() {}
            match *self.is_ending.borrow() {
                false => self.read_datagrams(&socket, at, &mut backlog),
                true if backlog.is_empty() => break,
                true => {}
            }
            for (account, (from, question)) in backlog.turn() {
                let (this, socket, at) = (Arc::clone(self), Arc::clone(&socket), Arc::clone(at));
                let asker = Asker {
                    address: from.ip(),
                    server: at.address,
                    by_tcp: false,
                };
                let unanswered = self.is_ending.subscribe();
                open.spawn(async move {
                    let _unanswered = unanswered;
                    let place = this.questions.take(account).await;
                    let answered = place.hold(async {
                        let answer = this.answer(&question, asker, &at).await?;
                        socket.send_to(&answer, from).await.ok()
                    });
                    answered.await;
                });
            }
            yield_now().await;
        }
        open.detach_all();
    }

    fn read_datagrams(
        &self,
        socket: &UdpSocket,
        at: &At,
        backlog: &mut Backlog<(SocketAddr, Vec<u8>)>,
    ) {
        let mut question = [0; DATAGRAM];
        for _ in 0..READS {
            match socket.try_recv_from(&mut question) {
                Ok((length, from)) => {
                    if let Some(account) = self.account(at, from.ip()) {
                        backlog.push(account, || (from, question[..length].to_vec()));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Errors are of earlier answers that nobody waited for.
                Err(_) => {}
            }
        }
    }

    async fn streams(self: &Arc<Self>, listener: TcpListener, at: &Arc<At>) {
        let mut open = JoinSet::new();
        while !*self.is_ending.borrow() {
            let (stream, from) = match reaping(&mut open, listener.accept()).await {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                Err(_) => {
                    tokio::time::sleep(NO_ROOM).await;
                    continue;
                }
            };
            let asker = Asker {
                address: from.ip(),
                server: at.address,
                by_tcp: true,
            };
            let Some(account) = self.account(at, from.ip()) else {
                continue;
            };
            let unanswered = self.is_ending.subscribe();
            let place = self.connections.take(account).await;
            let served =
                place.hold(Arc::clone(self).stream(stream, asker, account, Arc::clone(at)));
            open.spawn(async move { (served.await, drop(unanswered)) });
        }
        open.detach_all();
    }

    /// Answers the questions of a connection, each as soon as it can (RFC 7766 section 6.2.1.1).
    async fn stream(
        self: Arc<Self>,
        mut stream: TcpStream,
        asker: Asker,
        account: Account,
        at: Arc<At>,
    ) -> io::Result<()> {
        // If the process is killed, glibc repeats its query after a reset, but not after an orderly close.
        let resets = |l_onoff| nix::libc::linger {
            l_onoff,
            l_linger: 0,
        };
        setsockopt(&stream, sockopt::Linger, &resets(1))?;
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::SndBuf, &UNREAD)?;
        let (mut from, mut to) = stream.split();
        // An answer that waits here keeps its question's place, which bounds the memory.
        let (queue, mut answers) = mpsc::channel::<Vec<u8>>(1);
        let open = Arc::new(Semaphore::new(PIPELINED));
        let read = async move {
            while let Ok(turn) = Arc::clone(&open).acquire_owned().await
                && let Ok(Ok(question)) = timeout(IDLE, receive(&mut from, DATAGRAM)).await
            {
                let (this, queue, at) = (Arc::clone(&self), queue.clone(), Arc::clone(&at));
                tokio::spawn(async move {
                    let place = this.questions.take(account).await;
                    let answered = place.hold(async {
                        let answer = this.answer(&question, asker, &at).await?;
                        queue.send(answer).await.ok()
                    });
                    answered.await;
                    drop(turn);
                });
                yield_now().await;
            }
            // The connection ends with the last answer, also if the client has closed its half.
            drop(queue);
            io::Result::Ok(())
        };
        let write = async {
            while let Some(answer) = answers.recv().await {
                timeout(IDLE, send(&mut to, &answer)).await??;
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write)?;
        Ok(setsockopt(&stream, sockopt::Linger, &resets(0))?)
    }
}

/// Waits for `next`, and frees the tasks that end meanwhile.
async fn reaping<T: 'static, N: Future>(tasks: &mut JoinSet<T>, next: N) -> N::Output {
    let mut next = std::pin::pin!(next);
    loop {
        tokio::select! {
            biased;
            Some(_) = tasks.join_next() => {}
            done = &mut next => return done,
        }
    }
}
