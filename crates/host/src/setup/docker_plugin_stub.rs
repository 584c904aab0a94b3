//! Keeps Docker from stalling at boot after `netpipe setup --undo`.
//!
//! If Docker still has a network whose driver is netpipe, it looks for that plugin at each boot,
//! and waits 15 seconds for it, several times per container. Given a plugin file with an invalid
//! address, however, Docker gives up at once and shows the address as the error. So the undo leaves
//! such a *stub* behind, with the "address" `netpipe is not set up: this network needs it`. The
//! next `netpipe setup` removes it.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::read_if_exists;
use super::{SetupFileStep, SetupPaths};
use netpipe_base::Result;
use netpipe_containers::engine_status;
use netpipe_context::Context;
use netpipe_spec::escape_and_truncate;

/// The stub's contents. The colon makes the address an invalid URL; Docker would try to connect to
/// a valid one.
const STUB_JSON: &str =
    "{\"Name\": \"netpipe\", \"Addr\": \"netpipe is not set up: this network needs it\"}\n";

/// Docker's network database. netpipe reads this file if it cannot query Docker.
const DOCKER_NETWORK_DB_FILE: &str = "/var/lib/docker/network/files/local-kv.db";

pub(super) fn stub_file_path(paths: &SetupPaths) -> PathBuf {
    paths.root.join("etc/docker/plugins/netpipe.json")
}

pub(super) fn plan_removal(paths: &SetupPaths) -> Option<SetupFileStep> {
    let is_stub =
        read_if_exists(&stub_file_path(paths)).is_ok_and(|text| text.as_deref() == Some(STUB_JSON));
    is_stub.then(|| SetupFileStep::plan_remove(stub_file_path(paths)))
}

/// Plans removing the stub, if no Docker network needs it any more.
pub(super) fn plan_removal_if_unused(ctx: &Context, paths: &SetupPaths) -> Option<SetupFileStep> {
    let removal = plan_removal(paths)?;
    let is_unused = describe_dependent_networks(ctx).is_none();
    is_unused.then_some(removal)
}

/// Plans writing the stub, if Docker has networks that need netpipe, and warns about them. Returns
/// `None` if the file exists, or if `paths` are under a root other than `/`.
pub(super) fn plan_write_if_docker_networks_remain(
    ctx: &Context,
    paths: &SetupPaths,
) -> Result<Option<SetupFileStep>> {
    let path = stub_file_path(paths);
    if !paths.is_host || path.exists() {
        return Ok(None);
    }
    let Some(networks) = describe_dependent_networks(ctx) else {
        return Ok(None);
    };

    ctx.warn(format!("containers in these Docker networks can no longer start: {networks}"));
    ctx.warn(format!(
        "Docker can remove them only while netpipe is set up; until then `{}` stays",
        path.display()
    ));
    SetupFileStep::plan_write(path, STUB_JSON.into()).map(Some)
}

/// Describes the Docker networks that use netpipe, or returns `None` if there are none. Queries
/// Docker only if it is running, because a request would start a stopped Docker.
fn describe_dependent_networks(ctx: &Context) -> Option<String> {
    if let Ok(mut client) = ctx.connect_engine()
        && engine_status::is_engine_running(Path::new(&client.canonical_socket_path()))
        && let Some(names) = client.list_networks_using_plugin(&ctx.interrupt)
    {
        let names: Vec<_> = names.iter().map(|name| escape_and_truncate(name)).collect();
        return (!names.is_empty()).then(|| names.join(" "));
    }

    // Docker cannot be queried, so look for the plugin's name in Docker's database file.
    let plugin_name = b"\"netpipe\"";
    let database = fs::read(DOCKER_NETWORK_DB_FILE).unwrap_or_default();
    let is_mentioned = database.windows(plugin_name.len()).any(|window| window == plugin_name);
    is_mentioned.then(|| "see `docker network ls`".into())
}
