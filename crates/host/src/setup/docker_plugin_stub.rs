//! A stand-in for the plugin, for Docker's networks that outlive the setup. At each boot Docker would
//! wait 15 seconds for the missing plugin, several times for each container. With a plugin file whose
//! address is none it gives up at once, and shows the text.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::read_if_exists;
use super::{SetupFileStep, SetupPaths};
use netpipe_base::Result;
use netpipe_containers::engine_status;
use netpipe_context::Context;
use netpipe_spec::escape_and_truncate;

/// The colon makes the address no URL; Docker would try to reach any other text.
const STUB_JSON: &str =
    "{\"Name\": \"netpipe\", \"Addr\": \"netpipe is not set up: this network needs it\"}\n";

/// Docker's own record of its networks, for the time when it is stopped.
const DOCKER_NETWORK_DB_FILE: &str = "/var/lib/docker/network/files/local-kv.db";

pub(super) fn stub_file_path(paths: &SetupPaths) -> PathBuf {
    paths.root.join("etc/docker/plugins/netpipe.json")
}

/// The step that removes it, if it is there.
pub(super) fn plan_removal(paths: &SetupPaths) -> Option<SetupFileStep> {
    let is_own =
        read_if_exists(&stub_file_path(paths)).is_ok_and(|text| text.as_deref() == Some(STUB_JSON));
    is_own.then(|| SetupFileStep::plan_remove(stub_file_path(paths)))
}

/// The step that removes it, if Docker has no network left that needs it.
pub(super) fn plan_removal_if_unused(ctx: &Context, paths: &SetupPaths) -> Option<SetupFileStep> {
    plan_removal(paths).filter(|_| describe_dependent_networks(ctx).is_none())
}

/// The step that writes it, if Docker has networks that need netpipe.
pub(super) fn plan_write_if_docker_networks_remain(
    ctx: &Context,
    paths: &SetupPaths,
) -> Result<Option<SetupFileStep>> {
    let path = stub_file_path(paths);
    let is_wanted = paths.is_host && !path.exists();
    let Some(networks) = is_wanted
        .then(|| describe_dependent_networks(ctx))
        .flatten()
    else {
        return Ok(None);
    };
    ctx.warn(format!(
        "containers in these networks of Docker cannot start any more: {networks}"
    ));
    ctx.warn(format!(
        "Docker can remove them only while netpipe is set up; until then `{}` stays",
        path.display()
    ));
    SetupFileStep::plan_write(path, STUB_JSON.into()).map(Some)
}

/// Their names in words. A question would start a Docker that is stopped.
fn describe_dependent_networks(ctx: &Context) -> Option<String> {
    let engine = ctx.connect_engine().ok();
    let engine = engine.filter(|engine| {
        engine_status::is_engine_running(Path::new(&engine.canonical_socket_path()))
    });
    if let Some(names) =
        engine.and_then(|mut it| it.list_networks_using_plugin("netpipe", &ctx.interrupt))
    {
        let names: Vec<_> = names.iter().map(|name| escape_and_truncate(name)).collect();
        return (!names.is_empty()).then(|| names.join(" "));
    }
    let word = b"\"netpipe\"";
    let records = fs::read(DOCKER_NETWORK_DB_FILE).unwrap_or_default();
    let is_named = records.windows(word.len()).any(|part| part == word);
    is_named.then(|| "see `docker network ls`".into())
}
