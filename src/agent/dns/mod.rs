//! The agent's DNS server, on the addresses of the bridges that containers are attached to.

mod forward;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;

use crate::cli::Global;
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::dns::{self, Asker, Names, Reply};
use crate::sys::monitor::LinkEvents;
use crate::sys::signal::Interrupt;
use forward::{DATAGRAM, Forwarder, PATIENCE, PORT, framed, send};

/// How old the names may be that are told: the store is read once for all questions of this time.
const FRESH: Duration = Duration::from_secs(1);

/// The pause after a change of interfaces, of which many come at once.
const SETTLES: Duration = Duration::from_millis(200);

/// The questions that are answered at once, without those that others are asked.
const HELD: usize = 1024;

/// How long a question waits for the store, before what was known is told.
const SOON: Duration = Duration::from_millis(300);

/// The pause before the store is asked again where to listen.
const AGAIN: Duration = Duration::from_secs(10);

struct Server {
    global: Global,
    names: Mutex<Option<(Instant, Arc<Names>)>>,
    /// Who reads them: see [`reader`].
    reader: std::sync::mpsc::Sender<Asked>,
    /// Whose turn it is to read them.
    turn: Arc<Semaphore>,
    held: Semaphore,
    others: Forwarder,
}

/// Begins to answer beside the agent's other work.
pub fn start(global: &Global) -> Result<()> {
    let cannot = || "cannot answer by DNS".to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_failed(cannot)?;
    let events = LinkEvents::subscribe_to_all_addresses().or_failed(cannot)?;
    let (changed, changes) = mpsc::channel(1);
    std::thread::spawn(move || {
        let nobody = Interrupt::default();
        while events.sleep(&nobody, None).is_ok() {
            if changed.is_closed() {
                break;
            }
            // One that waits already stands for this one too.
            let _ = changed.try_send(());
        }
    });
    let server = Arc::new(Server {
        global: global.clone(),
        names: Mutex::default(),
        reader: reader(global.clone()),
        turn: Arc::new(Semaphore::new(1)),
        held: Semaphore::new(HELD),
        others: Forwarder::new(),
    });
    std::thread::spawn(move || runtime.block_on(server.run(changes)));
    dns::ANSWERS.store(true, Ordering::Relaxed);
    Ok(())
}

impl Server {
    /// Listens at the bridges' addresses, as they come and go.
    async fn run(self: Arc<Self>, mut changes: mpsc::Receiver<()>) {
        let mut served: HashMap<IpNetwork, AbortHandle> = HashMap::new();
        loop {
            let global = self.global.clone();
            let work = tokio::task::spawn_blocking(move || {
                let ctx = global.context(Interrupt::default())?.reading();
                told(&ctx, dns::servers(&ctx))
            });
            let wanted = work.await.map_err(|error| Error::failed(error.to_string()));
            let again = match wanted.flatten() {
                Ok(wanted) => {
                    served.retain(|address, task| {
                        let stays = wanted.contains(address) && !task.is_finished();
                        if !stays {
                            task.abort();
                        }
                        stays
                    });
                    for address in wanted {
                        let this = Arc::clone(&self);
                        served
                            .entry(address)
                            .or_insert_with(|| tokio::spawn(this.serve(address)).abort_handle());
                    }
                    None
                }
                Err(error) => {
                    tracing::warn!(%error, "DNS");
                    Some(AGAIN)
                }
            };
            let pause = async {
                match again {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = pause => {}
            }
            tokio::time::sleep(SETTLES).await;
            while changes.try_recv().is_ok() {}
        }
    }

    async fn serve(self: Arc<Self>, address: IpNetwork) {
        let at = SocketAddr::new(address.ip(), PORT);
        let bind = || async {
            Ok::<_, io::Error>((UdpSocket::bind(at).await?, TcpListener::bind(at).await?))
        };
        let mut is_refused = false;
        let (datagrams, streams) = loop {
            match bind().await {
                Ok(both) => break both,
                // Another server is there, which may know more, and may end.
                Err(error) if !is_refused => {
                    tracing::warn!(%error, %at, "DNS is not answered here");
                    is_refused = true;
                }
                Err(_) => {}
            }
            tokio::time::sleep(AGAIN).await;
        };
        tracing::info!(%at, "DNS is answered");
        tokio::join!(
            Arc::clone(&self).datagrams(Arc::new(datagrams), address),
            self.streams(streams, address)
        );
    }

    async fn datagrams(self: Arc<Self>, socket: Arc<UdpSocket>, own: IpNetwork) {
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

    async fn streams(self: Arc<Self>, listener: TcpListener, own: IpNetwork) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                tokio::time::sleep(FRESH).await;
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
        // A container's start waits for the probe, and the names may not have that container yet.
        let names = match dns::is_probe(&question) {
            true => Arc::default(),
            false => self.names_for(asker).await?,
        };
        let sandbox = names.sandbox_of(from);
        let others = self.others.forward(&question, asker, sandbox);
        match dns::answer(&names, &question, asker) {
            Reply::Answer(answer) => Some(answer),
            Reply::AfterDocker(answer) => {
                let dockers = self.others.known_to_docker(&question, asker, sandbox);
                dockers.await.or(Some(answer))
            }
            Reply::Nothing => None,
            Reply::Forward => others.await.or_else(|| dns::failure(&question)),
        }
    }

    /// The names, if the asker is one who gets answers.
    async fn names_for(self: &Arc<Self>, asker: Asker) -> Option<Arc<Names>> {
        let from = asker.address;
        let is_known =
            |names: &Names| from == asker.server.ip() || names.of_address(from).is_some();
        let mut names = self.names(FRESH).await;
        // It may have been connected a moment ago.
        if !is_known(&names) {
            names = self.names(FRESH / 20).await;
        }
        if names.awaits_docker(from) {
            names = self.names(Duration::ZERO).await;
        }
        is_known(&names).then_some(names)
    }

    /// The names, no older than that if the store answers soon.
    async fn names(self: &Arc<Self>, oldest: Duration) -> Arc<Names> {
        let before = self.known();
        if let Some((at, names)) = &before
            && at.elapsed() < oldest
        {
            return Arc::clone(names);
        }
        // One reads for all; it goes on if nobody waits any more.
        let this = Arc::clone(self);
        let read = tokio::spawn(async move {
            let turn = Arc::clone(&this.turn).acquire_owned().await;
            if this.known().is_none_or(|(at, _)| at.elapsed() >= oldest) {
                this.read().await;
            }
            drop(turn);
        });
        let _ = tokio::time::timeout(SOON, read).await;
        let now = self.known().or(before);
        now.map_or_else(Arc::default, |(_, names)| names)
    }

    fn known(&self) -> Option<(Instant, Arc<Names>)> {
        let known = self.names.lock();
        known.unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn read(self: &Arc<Self>) {
        let (tell, told) = oneshot::channel();
        if self.reader.send(tell).is_err() {
            return;
        }
        if let Ok(names) = told.await {
            let new = Some((Instant::now(), names));
            *self.names.lock().unwrap_or_else(PoisonError::into_inner) = new;
        }
    }
}

/// Where the names of this moment are to be told; dropped if they cannot be read.
type Asked = oneshot::Sender<Arc<Names>>;

/// A thread that keeps the store open, which tells at once whether anything has changed: a quick answer
/// comes before that of another server that was asked too.
fn reader(global: Global) -> std::sync::mpsc::Sender<Asked> {
    let (sender, asked) = std::sync::mpsc::channel::<Asked>();
    std::thread::spawn(move || {
        let mut store = None;
        for asked in asked {
            store = look(&global, store).ok();
            if let Some((_, _, names)) = &store {
                let _ = asked.send(Arc::clone(names));
            }
            // The copy of a store that is silent does not tell when that one answers again.
            store = store.filter(|(ctx, ..)| ctx.silence().is_none());
        }
    });
    sender
}

/// An open store, with the revision and the names of the last look.
type Store = (Context, i64, Arc<Names>);

fn look(global: &Global, before: Option<Store>) -> Result<Store> {
    let (ctx, known) = match before {
        Some((ctx, revision, names)) => (ctx, Some((revision, names))),
        None => (global.context(Interrupt::default())?.reading(), None),
    };
    let revision = told(&ctx, ctx.registry().and_then(|all| all.revision()))?;
    let known = known.filter(|(then, _)| *then == revision);
    let names = match known {
        Some((_, names)) => names,
        None => Arc::new(told(&ctx, Names::read(&ctx))?),
    };
    Ok((ctx, revision, names))
}

/// An outcome, with what was noticed on the way.
fn told<T>(ctx: &Context, outcome: Result<T>) -> Result<T> {
    for warning in ctx.warnings() {
        tracing::warn!(%warning, "DNS");
    }
    outcome
}
