//! The Docker networks that the agent keeps for served networks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Work;
use crate::agent::inbox::{Key, locked};
use crate::agent::queue::Outcome;
use crate::engines::docker::kept;
use crate::error::{Kind, Result};
use crate::spec::NetworkName;

#[derive(Default)]
pub(super) struct Memory {
    /// The names that another network of Docker's has. Each is reported once.
    taken: Mutex<BTreeSet<NetworkName>>,
}

/// The engines to keep networks in. One that is away starts a full pass when it returns.
fn engines(work: &Work) -> Vec<&PathBuf> {
    if !kept::ANSWERS.load(Ordering::Relaxed) {
        return Vec::new();
    }
    let awake = kept::awake(&work.engines);
    awake.filter(|socket| work.answers(socket)).collect()
}

/// Adds the keys of the networks that differ.
pub(super) fn all(work: &Work) -> Result<Outcome> {
    for socket in engines(work) {
        let names = match kept::differing(&work.reader(None)?, socket) {
            // A silent engine or store is reported by its own key.
            Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Again(AWAY)),
            names => names?,
        };
        for name in names {
            work.inbox.add_in_background(Key::KeptNetwork(name));
        }
    }
    Ok(Outcome::Done)
}

/// The pause after an engine or the store has not answered.
const AWAY: Duration = Duration::from_secs(10);

pub(super) fn one(work: &Work, name: &NetworkName) -> Result<Outcome> {
    for socket in engines(work) {
        if let Some(paused) = work.paused(&[name.to_string()])? {
            return Ok(paused);
        }
        let ctx = work.context(None)?;
        let done = kept::keep(&ctx, socket, name).map(|warning| {
            let mut taken = locked(&work.memory.kept.taken);
            match warning {
                Some(warning) if taken.insert(name.clone()) => ctx.warn(warning),
                Some(_) => {}
                None => _ = taken.remove(name),
            }
        });
        match work.finish(&ctx, done) {
            Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Again(AWAY)),
            done => done?,
        }
    }
    Ok(Outcome::Done)
}
