//! Fetches the engines' lists of containers and images in background threads.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::ImageSizeAndContainers;
use crate::cache_file;
use netpipe_base::Result;
use netpipe_containers::list::{ListedContainer, ListedImage};
use netpipe_containers::{EngineClient, engine_socket, engine_status};
use netpipe_context::Context;
use netpipe_sys::signal::Interrupt;

/// The number of containers from which the lists are cached: Docker then takes longer to list them
/// than the kernel takes to report their counters.
const MIN_CONTAINERS_TO_CACHE: usize = 32;

/// The maximum age of a cached list. A few changes have no event, such as a failed removal.
const CACHE_MAX_AGE: Duration = Duration::from_mins(1);

/// One engine's containers and images.
#[derive(Serialize, Deserialize)]
pub(super) struct EngineContainersAndImages {
    pub engine: String,
    pub containers: Vec<ListedContainer>,
    images: Vec<ListedImage>,
}

impl EngineContainersAndImages {
    /// Queries an engine, unless its events prove that the cached answer is still valid.
    fn fetch_with_cache(
        engine: String,
        with_images: bool,
        directory: &Path,
        stop: &Interrupt,
    ) -> Result<Self> {
        let mut api = EngineClient::from_url(Some(&engine))?;
        let question = BuildHasherDefault::<DefaultHasher>::new().hash_one((&engine, with_images));
        let path = directory.join(format!("stats.list-{question:x}"));
        if let Some((asked, bookmark, told)) = cache_file::read_json::<(SystemTime, _, _)>(&path) {
            let is_fresh = asked.elapsed().is_ok_and(|age| age < CACHE_MAX_AGE);
            if is_fresh && api.is_unchanged_since(bookmark, stop) {
                return Ok(told);
            }
            let _ = std::fs::remove_file(&path);
        }
        let asked = SystemTime::now();
        let containers = api.list_containers(&[], stop)?;
        let images = with_images.then(|| api.list_images(stop)).transpose();
        let is_kept = images.is_ok() && containers.len() >= MIN_CONTAINERS_TO_CACHE;
        // The containers are still reported if listing images fails.
        let images = images.ok().flatten().unwrap_or_default();
        let told = Self {
            engine,
            containers,
            images,
        };
        if is_kept && let Some(bookmark) = api.find_event_bookmark(asked, stop) {
            cache_file::write_json(&path, &(asked, bookmark, &told));
        }
        Ok(told)
    }

    /// The images, each with the names of the containers that use it.
    pub fn images_with_containers(&self) -> Vec<ImageSizeAndContainers> {
        let used = |image: &ListedImage| {
            let of_it = self
                .containers
                .iter()
                .filter(|one| one.image_id == image.id);
            of_it.map(|one| one.name.clone()).collect()
        };
        let all = self.images.iter().map(|image| ImageSizeAndContainers {
            engine: self.engine.clone(),
            id: image.id.clone(),
            names: image.names.clone(),
            bytes: image.size,
            containers: used(image),
        });
        all.collect()
    }
}

type EngineQueryHandle<'scope> = ScopedJoinHandle<'scope, Result<EngineContainersAndImages>>;

/// Starts a query to each available engine.
pub(super) fn spawn_fetch_and_cache_containers<'scope>(
    ctx: &Context,
    scope: &'scope Scope<'scope, '_>,
    with_images: bool,
) -> Result<Vec<EngineQueryHandle<'scope>>> {
    let asked = list_engine_sockets(ctx)?.into_iter().map(|socket| {
        let interrupt = ctx.interrupt.clone();
        let directory = ctx.state_dir.clone();
        let engine = socket.display().to_string();
        scope.spawn(move || {
            EngineContainersAndImages::fetch_with_cache(engine, with_images, &directory, &interrupt)
        })
    });
    Ok(asked.collect())
}

/// The sockets of all engines. An idle socket-activated engine is not woken: it runs no containers.
fn list_engine_sockets(ctx: &Context) -> Result<Vec<PathBuf>> {
    let mut all = engine_socket::sockets_to_watch(ctx.engine.as_deref())?;
    if ctx.engine.is_none() {
        all.extend(engine_socket::find_custom_socket_in_docker_config());
        all.retain(|socket| socket.exists() && !engine_status::is_only_systemd_listening(socket));
        // Podman offers its socket under Docker's name too.
        all.sort_by_key(|socket| socket.canonicalize().ok());
        all.dedup_by(|one, other| engine_socket::is_same_socket(one, other));
    }
    Ok(all)
}

/// Collects the answers. A failed engine causes only a warning, so the others are still reported.
pub(super) fn join_container_list_queries(
    ctx: &Context,
    asked: Vec<EngineQueryHandle<'_>>,
) -> Vec<EngineContainersAndImages> {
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
