//! Connections of other members, from the side that accepted them.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use openraft::Raft;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::Snapshot;
use serde::Serialize;
use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::super::machine::{Incoming, Machine};
use super::super::tls::{Connection, Listener};
use super::super::{MemberId, TypeConfig};
use super::frame::{self, Frame, Kind};
use super::wire::{Answer, Begin, Hello, MAGIC, Question, Refusal, VERSION, Welcome};

/// How long who connects may take to say who it is.
const GREET: Duration = Duration::from_secs(5);

/// The pause after a connection that could not be accepted.
const PAUSE: Duration = Duration::from_millis(50);

/// How many connections of members there may be.
const CONNECTIONS: usize = 256;

/// How many frames of a connection are worked on at once.
const CALLS: usize = 1024;

/// How many answers may wait to be sent.
const BACKLOG: usize = 64;

/// How many batches of entries wait for the log.
const ENTRIES: usize = 32;

/// The handler of the members' frames.
pub(in super::super) trait Handler: Clone + Send + Sync + 'static {
    fn raft(&self) -> &Raft<TypeConfig, Machine>;

    fn machine(&self) -> &Machine;

    /// This member's id, and its cluster's.
    fn own(&self) -> (MemberId, u64);

    /// Whether it may talk with that one: a member, or whoever may be one of whom this member has
    /// not heard yet.
    fn admits(&self, id: MemberId) -> bool;

    /// Whether the log can take more entries.
    fn has_room(&self) -> bool;

    /// Notes that a leader was heard.
    fn hear(&self);

    fn answer(&self, from: MemberId, question: Question) -> impl Future<Output = Answer> + Send;
}

/// Serves members until the listener fails.
pub(in super::super) async fn serve(handler: impl Handler, listener: Listener) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let mut incoming = listener.incoming();
    while let Some(connection) = incoming.next().await {
        let Ok(connection) = connection else { continue };
        let place = Arc::clone(&room).try_acquire_owned().ok();
        let handler = handler.clone();
        tokio::spawn(async move {
            let full = place.is_none();
            if let Err(error) = attend(handler, connection, full).await {
                tracing::info!("a connection of a member ended: {error}");
            }
            drop(place);
        });
    }
}

/// Tells those who ask that this member begins too, while it asks others itself: two that start at once
/// would wait for each other. Does not end.
pub(in super::super) async fn begins(own: MemberId, cluster: u64, listener: &Listener) {
    loop {
        match listener.next().await {
            Some(new) => drop(tokio::spawn(timeout(GREET, tell_begins(own, cluster, new)))),
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Others than those who ask come again when it serves.
async fn tell_begins(
    own: MemberId,
    cluster: u64,
    connection: impl Future<Output = Option<Connection>>,
) -> io::Result<()> {
    let Some(connection) = connection.await else {
        return Ok(());
    };
    let (mut reader, writer) = tokio::io::split(connection);
    let hello = greeted(&mut reader).await?;
    if hello.is_none_or(|hello| hello.cluster != 0) {
        return Ok(());
    }
    let (out, frames) = mpsc::channel(BACKLOG);
    let writing = tokio::spawn(frame::send_all(writer, frames));
    put(&out, frame::encode(Kind::Hello, 0, &Welcome::Yes(own))?).await?;
    while let Some(frame) = frame::receive(&mut reader, frame::GREETING).await? {
        if frame.kind != Kind::Ask || !matches!(frame.read()?, Question::Who) {
            break;
        }
        let nobody = Answer::Members(cluster, Vec::new());
        tell(&out, frame.id, Ok::<_, io::Error>(nobody)).await;
    }
    drop(out);
    let _ = writing.await;
    Ok(())
}

/// Serves one connection until it ends.
async fn attend(handler: impl Handler, connection: Connection, full: bool) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(connection);
    let Some(hello) = greeted(&mut reader).await? else {
        return Ok(());
    };
    let (out, frames) = mpsc::channel(BACKLOG);
    let mut writing = tokio::spawn(frame::send_all(writer, frames));
    let refusal = if full {
        Some(Refusal::Busy)
    } else {
        refusal(&handler, &hello)
    };
    let welcome = match &refusal {
        Some(refusal) => Welcome::No(refusal.clone()),
        None => Welcome::Yes(handler.own().0),
    };
    put(&out, frame::encode(Kind::Hello, 0, &welcome)?).await?;
    let served = match refusal {
        Some(refusal) => {
            tracing::info!("refused the member {:x}: {refusal}", hello.from);
            Ok(())
        }
        None => {
            let session = Session {
                handler,
                from: hello.from,
                joins: hello.cluster == 0,
                out,
                calls: Arc::new(Semaphore::new(CALLS)),
                entries: None,
                snapshot: None,
            };
            tokio::select! {
                served = session.run(&mut reader) => served,
                // A write can fail on a sound socket, as after a change of the CA. Only the end of the
                // connection tells the sender of a snapshot that no answer will come.
                written = &mut writing => return written?,
            }
        }
    };
    let _ = timeout(GREET, writing).await;
    served
}

/// The first message of a member; none if another program connects.
async fn greeted(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Hello>> {
    let frame = timeout(GREET, frame::receive(reader, frame::GREETING)).await??;
    let Some(frame) = frame.filter(|frame| frame.kind == Kind::Hello) else {
        return Ok(None);
    };
    let hello: Hello = frame.read()?;
    Ok(Some(hello).filter(|hello| hello.magic == MAGIC))
}

fn refusal(handler: &impl Handler, hello: &Hello) -> Option<Refusal> {
    let (own, cluster) = handler.own();
    if hello.version != VERSION {
        return Some(Refusal::Version(VERSION));
    }
    if hello.cluster == 0 {
        return None;
    }
    if hello.cluster != cluster {
        return Some(Refusal::Cluster(cluster));
    }
    if hello.to != own || hello.from == own {
        return Some(Refusal::Member(own));
    }
    (!handler.admits(hello.from)).then_some(Refusal::Stranger)
}

async fn put(out: &mpsc::Sender<Vec<u8>>, frame: Vec<u8>) -> io::Result<()> {
    let sent = out.send(frame).await;
    sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

struct Session<D> {
    handler: D,
    from: MemberId,
    /// It may only ask who is there.
    joins: bool,
    out: mpsc::Sender<Vec<u8>>,
    calls: Arc<Semaphore>,
    /// The stream of entries that is open, and where they go.
    entries: Option<(u32, mpsc::Sender<AppendEntriesRequest<TypeConfig>>)>,
    /// The snapshot that is coming.
    snapshot: Option<(u32, Begin, Incoming)>,
}

impl<D: Handler> Session<D> {
    async fn run(mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        while let Some(frame) = frame::receive(reader, self.longest()).await? {
            if self.joins && frame.kind != Kind::Ask {
                return Ok(());
            }
            match frame.kind {
                Kind::Append => self.append(&frame).await?,
                Kind::Snapshot => {
                    let incoming = self.handler.machine().receive()?;
                    self.snapshot = Some((frame.id, frame.read()?, incoming));
                }
                Kind::Chunk => self.chunk(&frame)?,
                Kind::Vote => self.vote(&frame, false).await?,
                Kind::PreVote => self.vote(&frame, true).await?,
                Kind::Transfer => self.transfer(&frame).await?,
                Kind::Ask => self.ask(&frame).await?,
                Kind::Hello | Kind::Answer | Kind::Failed => return Ok(()),
            }
        }
        Ok(())
    }

    fn longest(&self) -> usize {
        if self.joins {
            frame::GREETING
        } else {
            frame::LONGEST
        }
    }

    /// Works on a frame beside the others, and sends what comes of it.
    async fn beside<T, E>(
        &self,
        id: u32,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> io::Result<()>
    where
        T: Serialize + Send,
        E: std::fmt::Display + Send,
    {
        let turn = Arc::clone(&self.calls).acquire_owned().await;
        let turn = turn.map_err(io::Error::other)?;
        let out = self.out.clone();
        tokio::spawn(async move {
            tell(&out, id, work.await).await;
            drop(turn);
        });
        Ok(())
    }

    async fn vote(&self, frame: &Frame, only_asks: bool) -> io::Result<()> {
        let request: VoteRequest<TypeConfig> = frame.read()?;
        let raft = self.handler.raft().clone();
        self.beside(frame.id, async move {
            match only_asks {
                true => raft.pre_vote(request).await,
                false => raft.vote(request).await,
            }
        })
        .await
    }

    async fn transfer(&self, frame: &Frame) -> io::Result<()> {
        let request: TransferLeaderRequest<TypeConfig> = frame.read()?;
        let raft = self.handler.raft().clone();
        self.beside(frame.id, async move {
            raft.handle_transfer_leader(request).await
        })
        .await
    }

    async fn ask(&self, frame: &Frame) -> io::Result<()> {
        let question: Question = frame.read()?;
        if self.joins && !matches!(question, Question::Who) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (handler, from) = (self.handler.clone(), self.from);
        self.beside(frame.id, async move {
            Ok::<_, io::Error>(handler.answer(from, question).await)
        })
        .await
    }

    /// Entries go to the log in the order in which they come; so do the answers. A frame of
    /// another stream ends the one before.
    async fn append(&mut self, frame: &Frame) -> io::Result<()> {
        let request: AppendEntriesRequest<TypeConfig> = frame.read()?;
        self.handler.hear();
        if !request.entries.is_empty() && !self.handler.has_room() {
            // In the log they would wait, and heartbeats and votes behind them.
            return Err(io::ErrorKind::StorageFull.into());
        }
        let open = match &self.entries {
            Some((id, open)) if *id == frame.id => open,
            _ => {
                let (entries, input) = mpsc::channel(ENTRIES);
                let answers = self
                    .handler
                    .raft()
                    .stream_append(ReceiverStream::new(input));
                tokio::spawn(answer_all(Box::pin(answers), frame.id, self.out.clone()));
                &self.entries.insert((frame.id, entries)).1
            }
        };
        // The stream ends by itself after a conflict; what follows on it means nothing then.
        let _ = open.send(request).await;
        Ok(())
    }

    fn chunk(&mut self, frame: &Frame) -> io::Result<()> {
        let wrong = || io::Error::new(io::ErrorKind::InvalidData, "a fragment without a snapshot");
        let coming = self.snapshot.take().filter(|(id, ..)| *id == frame.id);
        let (id, begin, mut incoming) = coming.ok_or_else(wrong)?;
        if !frame.body.is_empty() {
            incoming.write(&frame.body)?;
            self.snapshot = Some((id, begin, incoming));
            return Ok(());
        }
        let (raft, out) = (self.handler.raft().clone(), self.out.clone());
        tokio::spawn(async move {
            let snapshot = Snapshot {
                meta: begin.meta,
                snapshot: incoming.finish(),
            };
            let installed = raft.install_full_snapshot(begin.vote, snapshot).await;
            tell(&out, id, installed).await;
        });
        Ok(())
    }
}

/// Sends the answers to a stream of entries.
async fn answer_all<T: Serialize, E: std::fmt::Display>(
    mut answers: impl futures_util::Stream<Item = Result<T, E>> + Unpin,
    id: u32,
    out: mpsc::Sender<Vec<u8>>,
) {
    while let Some(answer) = answers.next().await {
        if !tell(&out, id, answer).await {
            return;
        }
    }
}

/// Sends what came of a frame; returns whether that could be.
async fn tell<T: Serialize, E: std::fmt::Display>(
    out: &mpsc::Sender<Vec<u8>>,
    id: u32,
    outcome: Result<T, E>,
) -> bool {
    let frame = match outcome {
        Ok(answer) => frame::encode(Kind::Answer, id, &answer),
        Err(error) => frame::raw(Kind::Failed, id, error.to_string().as_bytes()),
    };
    match frame {
        Ok(frame) => out.send(frame).await.is_ok(),
        Err(_) => false,
    }
}
