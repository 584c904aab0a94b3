//! A host that has used a shared store begins no second registry by accident. Both would have the
//! same id, so each would take the other's links for its own orphans.

use std::fs;
use std::path::Path;

use super::{Context, copy};
use crate::error::{Error, Result};
use crate::registry::{host, keys};
use netpipe_store::local::FILE_NAME;
use netpipe_store::{Kv, KvUrl, LocalKv, RangeRequest, own_member};

impl Context {
    /// Refuses the embedded store if the host's records are in a shared one, unless it was asked for.
    pub fn refuse_second_registry(&self) -> Result<()> {
        match self.remote.is_some() || self.is_embedded {
            true => Ok(()),
            false => is_current(&self.state_dir),
        }
    }
}

fn is_current(state_dir: &Path) -> Result<()> {
    let Some((copy, members, host)) = copy::of(state_dir) else {
        return Ok(());
    };
    // `kv take-back` has brought the records of the host's own member back.
    let socket = std::path::absolute(own_member::socket(state_dir)).ok();
    let own = socket.and_then(|socket| KvUrl::socket(&socket));
    if own.is_some_and(|own| members.contains(&own.to_string())) {
        return Ok(());
    }
    let has = |kv: &LocalKv, prefix: Vec<u8>| {
        let found = kv.range(&RangeRequest::prefix(prefix).limit(1));
        found.is_ok_and(|found| !found.kvs.is_empty())
    };
    let embedded = LocalKv::open_read_only(state_dir);
    let written = |path: &Path| fs::metadata(path).and_then(|about| about.modified()).ok();
    let is_in_use = || {
        has(&embedded, keys::networks()) || host::names(&embedded).is_ok_and(|it| !it.is_empty())
    };
    let is_newer = written(&state_dir.join(FILE_NAME)) > written(copy.path());
    let only_visited = || !keys::of_host(&host).into_iter().any(|it| has(&copy, it));
    if (is_newer || only_visited()) && is_in_use() {
        return Ok(());
    }
    let members = members.join(",");
    Err(Error::usage(format!(
        "this host has its records in the shared store at {members}, which no setting names"
    ))
    .hint(format!(
        "name it for all commands, hooks and services: netpipe setup --kv {members}"
    ))
    .hint("or leave it for the host's own store: netpipe setup --kv embedded"))
}
