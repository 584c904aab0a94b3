//! The events of an engine's containers.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::Deserialize;

use super::api::{Api, Fault};
use super::awake;
use crate::error::{Context, Result};
use crate::sys::signal::Interrupt;
use crate::sys::watch;

/// The events of containers that start, continue after a pause, end, are removed or renamed, or are
/// connected to a network or disconnected: {"event":["start","unpause","die","died","destroy","remove",
/// "rename","connect","disconnect"]}.
const FILTERS: &str = "%7B%22event%22%3A%5B%22start%22%2C%22unpause%22%2C%22die%22%2C%22died%22%2C%22destroy%22%2C\
                       %22remove%22%2C%22rename%22%2C%22connect%22%2C%22disconnect%22%5D%7D";

/// An event of a container, or of the engine itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    /// The engine answers, perhaps again: what happened before is to be looked at.
    Connected,
    Started {
        id: String,
        name: String,
    },
    /// A container has ended; it may start again.
    Stopped,
    /// The engine is not heard any more. Its containers may run on.
    Gone,
    Removed {
        id: String,
    },
    /// A container was renamed, or connected to a network of netpipe's or disconnected from one.
    Changed {
        id: String,
    },
    /// A container was connected to a network of another driver, perhaps with an address of netpipe's.
    Joined {
        id: String,
    },
}

/// Follows the engine at a socket for as long as `tell` wants more; one that ends is waited for.
pub fn follow(socket: &Path, tell: &mut dyn FnMut(News) -> bool) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let runtime = runtime.or_failed(|| "cannot start the runtime".into())?;
    loop {
        // From here on no new socket is missed.
        let directory = standing(socket);
        let cannot = || format!("cannot watch `{}`", directory.display());
        let watch = watch::directory(&directory).or_failed(cannot)?;
        let mut left = ATTEMPTS;
        while left > 0 && socket.exists() && !awake::is_asleep(socket) {
            left -= 1;
            let mut was_heard = false;
            let mut heard = |news| {
                (left, was_heard) = (ATTEMPTS, true);
                tell(news)
            };
            match runtime.block_on(until_it_ends(socket, &mut heard)) {
                Ok(()) => return Ok(()),
                Err(fault) => tracing::debug!(?fault, "no events"),
            }
            if was_heard && !tell(News::Gone) {
                return Ok(());
            }
            // It is about to listen, or to remove its socket.
            std::thread::sleep(PAUSE);
        }
        let slept = Interrupt::default().sleep(&[watch.as_fd()], None);
        slept.or_failed(cannot)?;
    }
}

/// How often an engine is asked in vain whose socket is there, and the pause in between: then only
/// another socket changes anything.
const ATTEMPTS: u32 = 50;
const PAUSE: Duration = Duration::from_millis(100);

/// The nearest directory above a socket that is there.
fn standing(socket: &Path) -> PathBuf {
    let mut above = socket.ancestors().skip(1);
    let found = above.find(|directory| directory.is_dir());
    found.unwrap_or(Path::new("/")).to_owned()
}

/// Ends well if nobody wants more.
async fn until_it_ends(
    socket: &Path,
    tell: &mut dyn FnMut(News) -> bool,
) -> std::result::Result<(), Fault> {
    let mut api = Api::new(socket);
    let mut events = Events::new(api.stream(&format!("/events?filters={FILTERS}")).await?);
    if !tell(News::Connected) {
        return Ok(());
    }
    loop {
        let event = events.next().await?;
        let Some(news) = event.news() else { continue };
        if !tell(news) {
            return Ok(());
        }
    }
}

/// The most bytes of an event: labels are in it.
const LONGEST_EVENT: usize = 1 << 20;

/// An engine's events, one object a line.
pub(super) struct Events {
    body: Incoming,
    read: Vec<u8>,
}

impl Events {
    pub(super) fn new(body: Incoming) -> Self {
        let read = Vec::new();
        Self { body, read }
    }

    pub(super) async fn next(&mut self) -> std::result::Result<Event, Fault> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                return Ok(serde_json::from_slice(&line).unwrap_or_default());
            }
            if self.read.len() > LONGEST_EVENT {
                return Err(Fault::broken(anyhow::anyhow!("an event without an end")));
            }
            let frame = self.body.frame().await.ok_or(Fault::Silent)?;
            let frame = frame.map_err(Fault::broken)?;
            self.read.extend(frame.data_ref().into_iter().flatten());
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Event {
    #[serde(rename = "Type")]
    kind: String,
    action: String,
    actor: Option<Actor>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes")]
    attributes: Attributes,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Attributes {
    name: Option<String>,
    /// For a network, its driver.
    #[serde(rename = "type")]
    driver: Option<String>,
    container: Option<String>,
}

impl Event {
    /// Podman says `remove` where Docker says `destroy`.
    fn news(self) -> Option<News> {
        let Actor { id, attributes } = self.actor?;
        if self.kind == "network" {
            let id = attributes.container?;
            return match (self.action.as_str(), attributes.driver?.as_str()) {
                ("connect" | "disconnect", "netpipe") => Some(News::Changed { id }),
                ("connect", _) => Some(News::Joined { id }),
                _ => None,
            };
        }
        if !["", "container"].contains(&self.kind.as_str()) {
            return None;
        }
        let name = attributes.name.unwrap_or_default();
        let name = name.trim_start_matches('/').to_owned();
        match self.action.as_str() {
            "start" | "unpause" => Some(News::Started { id, name }),
            "die" | "died" => Some(News::Stopped),
            "destroy" | "remove" => Some(News::Removed { id }),
            "rename" => Some(News::Changed { id }),
            _ => None,
        }
    }

    /// Whether it is about the container of that name, id or id prefix. One that does not say
    /// whose it is might be.
    pub(super) fn speaks_of(&self, name: &str) -> bool {
        let Some(actor) = &self.actor else {
            return true;
        };
        let named = actor.attributes.name.as_deref();
        actor.id.starts_with(name)
            || named.is_none_or(|named| named.trim_start_matches('/') == name)
    }
}
