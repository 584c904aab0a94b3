//! The agent's status and events, on a socket in the state directory that only root can use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Context, Error, Result};
use crate::ops::dns;
use crate::registry::lease::now;
use crate::registry::record::Owner;
use crate::resolve::awake;

const SOCKET: &str = "agent.sock";

const PAUSE: Duration = Duration::from_secs(1);

/// Something that the agent did or met. The field names are stable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Told {
    /// Seconds since 1970.
    pub time: u64,
    pub event: String,
    /// Another host, of which it is told.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub target: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ifname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub detail: Option<String>,
}

impl Told {
    fn new(event: &str) -> Self {
        Self {
            time: now(),
            event: event.to_owned(),
            host: None,
            engine: None,
            target: None,
            ifname: None,
            detail: None,
        }
    }

    pub(super) fn of(event: &str, owner: &Owner, detail: Option<String>) -> Self {
        Self {
            target: Some(owner.target.to_string()),
            ifname: Some(owner.ifname.to_string()),
            detail,
            ..Self::new(event)
        }
    }

    pub fn of_host(event: &str, host: &str) -> Self {
        Self {
            host: Some(host.to_owned()),
            ..Self::new(event)
        }
    }

    pub(super) fn of_engine(event: &str, engine: &str) -> Self {
        Self {
            engine: Some(engine.to_owned()),
            ..Self::new(event)
        }
    }

    pub(super) fn of_agent(event: &str, detail: String) -> Self {
        Self {
            detail: Some(detail),
            ..Self::new(event)
        }
    }
}

/// Those who follow the events.
pub(super) struct Listeners {
    all: Arc<Mutex<Vec<UnixStream>>>,
    /// The engines that have been connected.
    heard: Arc<Mutex<BTreeSet<String>>>,
    /// How often each event was told.
    counts: Arc<Mutex<BTreeMap<String, u64>>>,
    path: PathBuf,
}

impl Listeners {
    pub(super) fn open(state_dir: &Path, engines: Vec<PathBuf>) -> Result<Self> {
        let path = state_dir.join(SOCKET);
        let cannot = || format!("cannot listen at `{}`", path.display());
        // That of an agent that was killed: this one holds the lock.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).or_failed(cannot)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).or_failed(cannot)?;
        let (all, heard, counts) = (Arc::default(), Arc::default(), Arc::default());
        let (followers, known) = (Arc::clone(&all), Arc::clone(&heard));
        let counted: Arc<Mutex<BTreeMap<String, u64>>> = Arc::clone(&counts);
        let mut status = json!({
            "pid": std::process::id(), "since": now(), "engines": engines,
            "version": env!("CARGO_PKG_VERSION"),
        });
        thread::spawn(move || {
            for stream in listener.incoming() {
                match stream {
                    Ok(stream) => {
                        status["connected"] = json!(connected(&engines, &known));
                        status["events"] = json!(*held(&counted));
                        status["dns"] = json!(dns::ANSWERS.load(Ordering::Relaxed));
                        answer(stream, &status.to_string(), &followers);
                    }
                    // There are too many descriptors, which takes a while to change.
                    Err(_) => thread::sleep(PAUSE),
                }
            }
        });
        Ok(Self {
            all,
            heard,
            counts,
            path,
        })
    }

    /// Tells everybody who keeps up; who does not is left.
    pub(super) fn tell(&self, told: &Told) {
        if let Some(engine) = &told.engine {
            held(&self.heard).insert(engine.clone());
        }
        *held(&self.counts).entry(told.event.clone()).or_default() += 1;
        let mut line = serde_json::to_string(told).unwrap_or_default();
        line.push('\n');
        let mut all = held(&self.all);
        all.retain_mut(|stream| stream.write_all(line.as_bytes()).is_ok());
    }
}

/// What is behind a lock, also if somebody panicked with it.
fn held<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Listeners {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

fn connected<'a>(engines: &'a [PathBuf], heard: &Mutex<BTreeSet<String>>) -> Vec<&'a PathBuf> {
    let heard = held(heard).clone();
    let is_heard = |socket: &&PathBuf| heard.contains(&socket.display().to_string());
    let engines = engines.iter().filter(is_heard);
    engines.filter(|socket| awake::answers(socket)).collect()
}

/// The first line that somebody gets is the status; who stays gets the events after it.
fn answer(mut stream: UnixStream, status: &str, followers: &Mutex<Vec<UnixStream>>) {
    let said = stream.write_all(format!("{status}\n").as_bytes());
    if said.and_then(|()| stream.set_nonblocking(true)).is_ok() {
        let mut followers = held(followers);
        // Those who wanted the status alone have gone by now.
        followers.retain(|follower| !has_closed(follower));
        followers.push(stream);
    }
}

/// Whether the other end is gone; it never says anything.
fn has_closed(mut stream: &UnixStream) -> bool {
    !matches!(stream.read(&mut [0]), Err(error) if error.kind() == ErrorKind::WouldBlock)
}

fn lines(state_dir: &Path) -> Result<impl Iterator<Item = std::io::Result<String>>> {
    let path = state_dir.join(SOCKET);
    let stream = UnixStream::connect(&path).map_err(|error| {
        Error::unreachable("no agent runs on this host")
            .because(error)
            .hint("start it: systemctl start netpipe-agent, or `netpipe agent`")
    })?;
    Ok(BufReader::new(stream).lines())
}

/// The agent's status, as JSON.
pub fn status(state_dir: &Path) -> Result<serde_json::Value> {
    let cannot = || "the agent did not answer".to_owned();
    let line = lines(state_dir)?.next();
    let line = line.ok_or_else(|| Error::unreachable(cannot()))?;
    serde_json::from_str(&line.or_failed(cannot)?).or_failed(cannot)
}

/// Passes on the events until the agent ends, or `tell` wants no more.
pub fn follow(state_dir: &Path, tell: &dyn Fn(&Told) -> Result<()>) -> Result<()> {
    for line in lines(state_dir)?.skip(1) {
        let line = line.or_failed(|| "the agent was not heard any more".into())?;
        let told = serde_json::from_str(&line);
        tell(&told.or_failed(|| "the agent said something unknown".into())?)?;
    }
    Err(Error::unreachable("the agent has ended"))
}
