//! A process that does what no hook can: it hears of containers and links, and brings the kernel back
//! to the records. Everything else works without it.

pub mod dns;
mod docker;
mod others;
pub mod plugin;
#[cfg(feature = "cluster")]
pub mod proxy;
mod retries;
mod talk;
mod work;

pub use crate::agent::others::{Announced, Hear, Heard, Meet, Others};
pub use crate::agent::talk::{Told, follow, status};

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use crate::agent::talk::Listeners;
use crate::agent::work::Work;
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::resolve::{awake, endpoint, events};
use crate::sys::monitor::LinkEvents;
use crate::sys::signal::Interrupt;
use crate::sys::{lock, process, watch};
use netpipe_store::local::taken::was_taken;

/// How long a removed container keeps its addresses: who replaces a container removes the old one
/// before the new one starts, and that gets the same ones.
const GRACE: Duration = Duration::from_secs(10);

/// Something that happened on this host.
enum News {
    Engine(PathBuf, events::Event),
    /// Links with these aliases are gone; none if it may be any.
    Deleted(Option<Vec<String>>),
    Heard(Heard),
    /// The host's own store has become a member of a cluster, or is its own again.
    Store,
    /// A signal arrived, or something cannot be heard any more.
    End(Result<()>),
}

/// Makes a context of its own for each piece of work, for the engine at a socket: between them the
/// store is free for others.
pub type Contexts<'a> = &'a dyn Fn(Option<String>) -> Result<Context>;

/// Works until a signal arrives. `tell` gets what was done; `alive` is called when everything is heard,
/// and then at least so often as `pulse` says.
pub fn run(
    contexts: Contexts<'_>,
    interrupt: &Interrupt,
    (pulse, alive): (Option<Duration>, &dyn Fn()),
    meet: Meet<'_>,
    tell: &dyn Fn(&Told),
) -> Result<()> {
    let ctx = contexts(None)?;
    let _only = lock::try_take_own(&ctx.state_dir, "agent", "agent")?.ok_or_else(|| {
        Error::conflict("another agent runs on this host").hint("netpipe agent status")
    })?;
    let (sender, news) = mpsc::channel();
    let engines = endpoint::all(ctx.engine.as_deref())?;
    hear(interrupt, &engines, &sender)?;
    let listeners = Listeners::open(&ctx.state_dir, engines)?;
    if ctx.remote.is_none() || was_taken(&ctx.state_dir) {
        hear_of_store(&ctx.state_dir, sender.clone());
    }
    drop(ctx);
    let tell = |told: Told| {
        tell(&told);
        listeners.tell(&told);
    };
    let meet = || {
        let sender = sender.clone();
        meet(Box::new(move |heard| drop(sender.send(News::Heard(heard)))))
    };
    let work = Work::new(contexts, &tell, alive, meet()?);
    work.catch_up();
    alive();
    react(work, &news, (pulse, alive), &meet)
}

/// Works on each piece of news, and on what is due between them.
fn react(
    mut work: Work<'_>,
    news: &Receiver<News>,
    (pulse, alive): (Option<Duration>, &dyn Fn()),
    meet: &dyn Fn() -> Result<Option<Box<dyn Others>>>,
) -> Result<()> {
    let mut pulse_at = pulse.map(|_| Instant::now());
    loop {
        if let (Some(pulse), Some(at)) = (pulse, &mut pulse_at)
            && *at <= Instant::now()
        {
            alive();
            *at = Instant::now() + pulse;
        }
        let next = pulse_at.into_iter().chain(work.due()).min();
        let heard = match next {
            Some(next) => news.recv_timeout(next.saturating_duration_since(Instant::now())),
            None => news.recv().map_err(Into::into),
        };
        match heard {
            Ok(News::Engine(socket, news)) => work.on_engine(&socket, news),
            Ok(News::Deleted(aliases)) => work.on_deleted(aliases.as_deref()),
            Ok(News::Heard(Heard::Attachments)) => work.services.have_changed(None),
            Ok(News::Heard(Heard::Told(told))) => (work.tell)(told),
            Ok(News::Store) => match meet() {
                Ok(others) => work.services.tell_to(others),
                Err(error) => work.note(Err(error)),
            },
            Ok(News::End(end)) => return end,
            Err(RecvTimeoutError::Timeout) => work.on_time(),
            Err(RecvTimeoutError::Disconnected) => return Err(Error::failed("nothing is heard")),
        }
        process::forget_ended();
    }
}

/// Starts whoever listens: to each engine, to the kernel's links, and for signals.
fn hear(interrupt: &Interrupt, engines: &[PathBuf], sender: &Sender<News>) -> Result<()> {
    for socket in engines {
        let (socket, sender) = (socket.clone(), sender.clone());
        thread::spawn(move || {
            let mut tell = |news| sender.send(News::Engine(socket.clone(), news)).is_ok();
            if let Err(error) = events::follow(&awake::behind(&socket), &mut tell) {
                let _ = sender.send(News::End(Err(error)));
            }
        });
    }
    let links = LinkEvents::subscribe().or_failed(|| "cannot hear of links".into())?;
    let to_links = sender.clone();
    thread::spawn(move || {
        let nobody = Interrupt::default();
        while nobody.sleep(&[links.as_fd()], None).is_ok() {
            let Ok(deleted) = links.deleted() else { break };
            let is_news = deleted.as_ref().is_none_or(|aliases| !aliases.is_empty());
            if is_news && to_links.send(News::Deleted(deleted)).is_err() {
                break;
            }
        }
    });
    let (interrupt, sender) = (interrupt.clone(), sender.clone());
    thread::spawn(move || {
        while interrupt.check().is_ok() && interrupt.sleep(&[], None).is_ok() {}
        let _ = sender.send(News::End(Ok(())));
    });
    Ok(())
}

/// Starts to listen for a member that takes the host's store over, or gives it back.
fn hear_of_store(state_dir: &Path, sender: Sender<News>) {
    let changes = match watch::directory(state_dir) {
        Ok(changes) => changes,
        Err(error) => return tracing::warn!(%error, "restart the agent if the store is shared"),
    };
    let (state_dir, mut was) = (state_dir.to_owned(), was_taken(state_dir));
    thread::spawn(move || {
        while Interrupt::default().sleep(&[changes.as_fd()], None).is_ok() {
            watch::forget(&changes);
            let is = was_taken(&state_dir);
            if std::mem::replace(&mut was, is) != is && sender.send(News::Store).is_err() {
                break;
            }
        }
    });
}
