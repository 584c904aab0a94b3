//! DNS for containers on Docker networks that netpipe drives. A network driver cannot set a DNS
//! server, and Docker embeds its own in each container. So once a container is connected, the agent
//! lists itself before Docker's server, and forwards unknown names to it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::{ANSWERS, LABEL, server_for};
use crate::error::{Context as _, Result};
use crate::exec::resolver;
use crate::ops::Context;
use crate::ops::docker::network::is_dockers;
use crate::registry::record::AttachmentRecord;
use crate::spec::Target;
use crate::sys::netns::Netns;

/// The address of Docker's embedded DNS server in each container's namespace.
pub const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// The network namespace of a container with Docker's embedded DNS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    path: PathBuf,
    cookie: u64,
}

impl Sandbox {
    /// The sandbox of a container on a Docker network that can ask the agent; `Some(None)` until Docker
    /// has told where it is. In a VLAN, another container may have the same address.
    pub(super) fn of(record: &AttachmentRecord) -> Option<Option<Self>> {
        let path = record.sandbox.as_ref().and_then(Target::path);
        let cookie = record.netns_cookie;
        let can_ask = is_dockers(record) && record.vlan.is_none();
        can_ask.then(|| path.map(|path| Self { path, cookie }))
    }

    /// Runs `work` in the namespace; none if the path now refers to another one.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Option<T> {
        let netns = Netns::open(&self.path).ok()?;
        (netns.cookie().ok()? == self.cookie).then(|| netns.run(work).ok())?
    }
}

/// Keeps the agent first in a container's resolv.conf while one of its networks reaches the agent,
/// unless it has its own DNS servers. Reachability is tested when the container gains a link or
/// loses the one in use.
pub fn follow(ctx: &Context, container: &str, has_new_link: bool) -> Result<()> {
    if !ANSWERS.load(Ordering::Relaxed) {
        return Ok(());
    }
    let found = ctx.engine()?.resolver(container, &ctx.interrupt)?;
    let is_refused = found
        .labels
        .get(LABEL)
        .is_some_and(|text| text.trim() == "false");
    let Some(file) = found.file.filter(|_| !is_refused && !found.has_own_servers) else {
        return Ok(());
    };
    let mut records = ctx.registry()?.of_target(&Target::Container(found.name))?;
    records.retain(|record| is_dockers(record) && record.vlan.is_none());
    let choose = |now: Option<IpAddr>| {
        let mut own = records.iter().flat_map(|record| &record.addresses);
        match now {
            Some(server) if own.any(|own| own.contains(server)) => now,
            None if !has_new_link => None,
            _ => records.iter().find_map(|record| server_for(ctx, record)),
        }
    };
    match resolver::put_before(&file, SERVER, choose) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done.or_failed(|| format!("cannot change `{}`", file.display())),
    }
}
