//! Fetches the engines' lists of containers and images in background threads.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::ImageUse;
use crate::saved;
use netpipe_base::Result;
use netpipe_containers::listed::{Image, ListedContainer};
use netpipe_containers::{Engine, awake, endpoint};
use netpipe_context::Context;
use netpipe_sys::signal::Interrupt;

/// The number of containers from which the lists are cached: Docker then takes longer to list them
/// than the kernel takes to report their counters.
const MANY: usize = 32;

/// The maximum age of a cached list. A few changes have no event, such as a failed removal.
const FRESH: Duration = Duration::from_mins(1);

/// One engine's containers and images.
#[derive(Serialize, Deserialize)]
pub(super) struct EngineReport {
    pub engine: String,
    pub containers: Vec<ListedContainer>,
    images: Vec<Image>,
}

impl EngineReport {
    /// Queries an engine, unless its events prove that the cached answer is still valid.
    fn by(engine: String, with_images: bool, directory: &Path, stop: &Interrupt) -> Result<Self> {
        let mut api = Engine::connect(Some(&engine))?;
        let question = BuildHasherDefault::<DefaultHasher>::new().hash_one((&engine, with_images));
        let path = directory.join(format!("stats.list-{question:x}"));
        if let Some((asked, bookmark, told)) = saved::read::<(SystemTime, _, _)>(&path) {
            let is_fresh = asked.elapsed().is_ok_and(|age| age < FRESH);
            if is_fresh && api.is_unchanged_since(bookmark, stop) {
                return Ok(told);
            }
            let _ = std::fs::remove_file(&path);
        }
        let asked = SystemTime::now();
        let containers = api.list(&[], stop)?;
        let images = with_images.then(|| api.images(stop)).transpose();
        let is_kept = images.is_ok() && containers.len() >= MANY;
        // The containers are still reported if listing images fails.
        let images = images.ok().flatten().unwrap_or_default();
        let told = Self {
            engine,
            containers,
            images,
        };
        if is_kept && let Some(bookmark) = api.bookmark(asked, stop) {
            saved::write(&path, &(asked, bookmark, &told));
        }
        Ok(told)
    }

    /// The images, each with the names of the containers that use it.
    pub fn images(&self) -> Vec<ImageUse> {
        let used = |image: &Image| {
            let of_it = self
                .containers
                .iter()
                .filter(|one| one.image_id == image.id);
            of_it.map(|one| one.name.clone()).collect()
        };
        let all = self.images.iter().map(|image| ImageUse {
            engine: self.engine.clone(),
            id: image.id.clone(),
            names: image.names.clone(),
            bytes: image.size,
            containers: used(image),
        });
        all.collect()
    }
}

type Asked<'scope> = ScopedJoinHandle<'scope, Result<EngineReport>>;

/// Starts a query to each available engine.
pub(super) fn ask<'scope>(
    ctx: &Context,
    scope: &'scope Scope<'scope, '_>,
    with_images: bool,
) -> Result<Vec<Asked<'scope>>> {
    let asked = sockets(ctx)?.into_iter().map(|socket| {
        let (interrupt, directory) = (ctx.interrupt.clone(), ctx.state_dir.clone());
        let engine = socket.display().to_string();
        scope.spawn(move || EngineReport::by(engine, with_images, &directory, &interrupt))
    });
    Ok(asked.collect())
}

/// The sockets of all engines. An idle socket-activated engine is not woken: it runs no containers.
fn sockets(ctx: &Context) -> Result<Vec<PathBuf>> {
    let mut all = endpoint::all(ctx.engine.as_deref())?;
    if ctx.engine.is_none() {
        all.extend(endpoint::chosen());
        all.retain(|socket| socket.exists() && !awake::is_asleep(socket));
        // Podman offers its socket under Docker's name too.
        all.sort_by_key(|socket| socket.canonicalize().ok());
        all.dedup_by(|one, other| endpoint::is_same(one, other));
    }
    Ok(all)
}

/// Collects the answers. A failed engine causes only a warning, so the others are still reported.
pub(super) fn answers(ctx: &Context, asked: Vec<Asked<'_>>) -> Vec<EngineReport> {
    let mut all = Vec::new();
    for one in asked {
        match one.join() {
            Ok(Ok(told)) => all.push(told),
            Ok(Err(error)) => ctx.warn(error.to_string()),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
    all
}
