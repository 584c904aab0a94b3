//! Fetches the container engines' lists of containers and images for `netpipe stats`.
//!
//! With many containers, Docker's answer is the slowest part of the command. A long list is
//! therefore saved with a bookmark into the engine's events, and reused if none shows a change.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::ImageUsage;
use crate::cache_file;
use netpipe_base::Result;
use netpipe_containers::list::{ListedContainer, ListedImage};
use netpipe_containers::{EngineClient, engine_socket, engine_status};
use netpipe_context::Context;
use netpipe_sys::signal::Interrupt;

/// The minimum number of containers for which an engine's list is cached. With that many, Docker
/// takes longer to list the containers than the kernel takes to report their counters.
const MIN_CONTAINERS_TO_CACHE: usize = 32;

/// The maximum age of a cached container list. The limit is needed because a few changes cause no
/// engine event, such as a failed removal.
const CACHE_MAX_AGE: Duration = Duration::from_mins(1);

#[derive(Serialize, Deserialize)]
pub(super) struct EngineInventory {
    pub engine: String,
    pub containers: Vec<ListedContainer>,
    images: Vec<ListedImage>,
}

impl EngineInventory {
    /// Queries an engine's containers and images, unless the cached response is recent and the
    /// engine's events prove that it is still valid.
    fn fetch_with_cache(
        engine: String,
        with_images: bool,
        directory: &Path,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let mut client = EngineClient::from_url(Some(&engine))?;
        let query_hash =
            BuildHasherDefault::<DefaultHasher>::new().hash_one((&engine, with_images));
        let path = directory.join(format!("stats.list-{query_hash:x}"));
        if let Some((queried_at, bookmark, listing)) =
            cache_file::read_json::<(SystemTime, _, _)>(&path)
        {
            let is_fresh = queried_at.elapsed().is_ok_and(|age| age < CACHE_MAX_AGE);
            if is_fresh && client.has_no_relevant_events_since(bookmark, interrupt) {
                return Ok(listing);
            }
            let _ = std::fs::remove_file(&path);
        }

        let queried_at = SystemTime::now();
        let containers = client.list_containers(&[], interrupt)?;
        let images = if with_images { client.list_images(interrupt) } else { Ok(Vec::new()) };
        let should_cache = images.is_ok() && containers.len() >= MIN_CONTAINERS_TO_CACHE;
        // The containers are still reported if listing images fails.
        let images = images.unwrap_or_default();
        let listing = Self { engine, containers, images };

        if should_cache
            && let Some(bookmark) = client.find_latest_event_as_bookmark(queried_at, interrupt)
        {
            cache_file::write_json(&path, &(queried_at, bookmark, &listing));
        }
        Ok(listing)
    }

    pub fn list_images_and_their_containers(&self) -> Vec<ImageUsage> {
        let containers_using = |image: &ListedImage| {
            self.containers
                .iter()
                .filter(|container| container.image_id == image.id)
                .map(|container| container.name.clone())
                .collect()
        };

        self.images
            .iter()
            .map(|image| ImageUsage {
                engine: self.engine.clone(),
                id: image.id.clone(),
                names: image.names.clone(),
                bytes: image.size,
                containers: containers_using(image),
            })
            .collect()
    }
}

type EngineQueryHandle<'scope> = ScopedJoinHandle<'scope, Result<EngineInventory>>;

pub(super) fn spawn_fetch_and_cache_containers<'scope>(
    ctx: &Context,
    scope: &'scope Scope<'scope, '_>,
    with_images: bool,
) -> Result<Vec<EngineQueryHandle<'scope>>> {
    let queries = list_engine_sockets(ctx)?.into_iter().map(|socket| {
        let interrupt = ctx.interrupt.clone();
        let directory = ctx.state_dir.clone();
        let engine = socket.display().to_string();
        scope.spawn(move || {
            EngineInventory::fetch_with_cache(engine, with_images, &directory, &interrupt)
        })
    });
    Ok(queries.collect())
}

/// Lists the sockets of all engines, or of the configured one. Unless an engine is configured, an
/// idle socket-activated engine is skipped, because it runs no containers and a query would start
/// it.
fn list_engine_sockets(ctx: &Context) -> Result<Vec<PathBuf>> {
    let mut sockets = engine_socket::sockets_to_watch(ctx.engine.as_deref())?;
    if ctx.engine.is_none() {
        sockets.extend(engine_socket::find_custom_socket_in_docker_config());
        sockets
            .retain(|socket| socket.exists() && !engine_status::is_only_systemd_listening(socket));
        // Remove duplicates, because Podman also offers its socket under Docker's name.
        sockets.sort_by_key(|socket| socket.canonicalize().ok());
        sockets.dedup_by(|a, b| engine_socket::is_same_socket(a, b));
    }
    Ok(sockets)
}

/// Waits for the engines' responses. A failed engine causes only a warning, so that the other
/// engines are still reported.
pub(super) fn join_container_list_queries(
    ctx: &Context,
    queries: Vec<EngineQueryHandle<'_>>,
) -> Vec<EngineInventory> {
    let mut listings = Vec::new();
    for query in queries {
        match query.join() {
            Ok(Ok(listing)) => listings.push(listing),
            Ok(Err(error)) => ctx.warn(error.to_string()),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
    listings
}
