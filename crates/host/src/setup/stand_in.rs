//! A stand-in for the plugin, for Docker's networks that outlive the setup. At each boot Docker would
//! wait 15 seconds for the missing plugin, several times for each container. With a plugin file whose
//! address is none it gives up at once, and shows the text.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::read;
use super::{Places, Step};
use netpipe_base::Result;
use netpipe_containers::awake;
use netpipe_context::Context;
use netpipe_spec::shown;

/// The colon makes the address no URL; Docker would try to reach any other text.
const TEXT: &str =
    "{\"Name\": \"netpipe\", \"Addr\": \"netpipe is not set up: this network needs it\"}\n";

/// Docker's own record of its networks, for the time when it is stopped.
const NETWORKS: &str = "/var/lib/docker/network/files/local-kv.db";

pub(super) fn path(places: &Places) -> PathBuf {
    places.root.join("etc/docker/plugins/netpipe.json")
}

/// The step that removes it, if it is there.
pub(super) fn removing(places: &Places) -> Option<Step> {
    let is_own = read(&path(places)).is_ok_and(|text| text.as_deref() == Some(TEXT));
    is_own.then(|| Step::remove(path(places)))
}

/// The step that removes it, if Docker has no network left that needs it.
pub(super) fn removing_unused(ctx: &Context, places: &Places) -> Option<Step> {
    removing(places).filter(|_| networks(ctx).is_none())
}

/// The step that writes it, if Docker has networks that need netpipe.
pub(super) fn writing(ctx: &Context, places: &Places) -> Result<Option<Step>> {
    let path = path(places);
    let is_wanted = places.is_host && !path.exists();
    let Some(networks) = is_wanted.then(|| networks(ctx)).flatten() else {
        return Ok(None);
    };
    ctx.warn(format!(
        "containers in these networks of Docker cannot start any more: {networks}"
    ));
    ctx.warn(format!(
        "Docker can remove them only while netpipe is set up; until then `{}` stays",
        path.display()
    ));
    Step::write(path, TEXT.into()).map(Some)
}

/// Their names in words. A question would start a Docker that is stopped.
fn networks(ctx: &Context) -> Option<String> {
    let engine = ctx.engine().ok();
    let engine = engine.filter(|engine| awake::answers(Path::new(&engine.address())));
    if let Some(names) = engine.and_then(|mut it| it.networks_of("netpipe", &ctx.interrupt)) {
        let names: Vec<_> = names.iter().map(|name| shown(name)).collect();
        return (!names.is_empty()).then(|| names.join(" "));
    }
    let word = b"\"netpipe\"";
    let records = fs::read(NETWORKS).unwrap_or_default();
    let is_named = records.windows(word.len()).any(|part| part == word);
    is_named.then(|| "see `docker network ls`".into())
}
