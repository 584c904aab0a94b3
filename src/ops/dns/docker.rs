//! DNS for containers on Docker networks that netpipe drives. A network driver cannot set a DNS
//! server, and Docker embeds its own in each container. So once a container is connected, the agent
//! lists itself before Docker's server, and forwards unknown names to it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::{ANSWERS, LABEL, server_for};
use crate::error::{Context as _, Result};
use crate::exec::resolver::{self, Listed, ResolvConf};
use crate::ops::Context;
use crate::ops::docker::network::is_dockers;
use crate::registry::record::AttachmentRecord;
use crate::resolve::starting;
use crate::spec::Target;
use crate::sys::netns::Netns;
use crate::sys::procfile;

/// The address of Docker's embedded DNS server in each container's namespace.
pub const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));

/// Whether Docker's server is the only one that the engine has named. A file with others is
/// somebody's own.
pub(super) fn is_alone(conf: &ResolvConf) -> bool {
    resolver::servers(&conf.engines) == [SERVER]
}

/// Whether a server is in a subnet of an attachment.
pub(super) fn is_near(record: &AttachmentRecord, server: IpAddr) -> bool {
    let own = record.own_addresses();
    own.iter().any(|own| own.contains(server))
}

/// A container that was connected at its start, and may be on a network with Docker's server too,
/// now or later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    resolv_conf: PathBuf,
    cookie: u64,
}

impl Started {
    pub(super) fn of(record: &AttachmentRecord) -> Option<Self> {
        let (all, id) = (record.described_in.as_ref()?, record.container.as_ref()?);
        record.at_start.is_some().then(|| Self {
            resolv_conf: starting::dockers_resolv_conf(all, id),
            cookie: record.netns_cookie,
        })
    }

    /// Its sandbox, if Docker's server listens there. Another server of the container may have all
    /// addresses, and ask the agent in turn.
    pub(super) fn sandbox(&self) -> Option<Sandbox> {
        let pid = ResolvConf::read(&self.resolv_conf).ok()?.listed?.process?;
        let sockets = procfile::read(format!("/proc/{pid}/net/udp")).ok()?;
        let own = format!(": {:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
        sockets.contains(&own).then(|| Sandbox {
            path: format!("/proc/{pid}/ns/net").into(),
            cookie: self.cookie,
        })
    }
}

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
    let records = ctx.registry()?.of_target(&Target::Container(found.name))?;
    let is_reached = |now: &Listed| records.iter().any(|record| is_near(record, now.server));
    let choose = |conf: &mut ResolvConf| {
        let stays = conf.listed.as_ref().map_or(!has_new_link, is_reached);
        if is_alone(conf) && !stays {
            let mut own = records
                .iter()
                .filter(|it| is_dockers(it) && it.vlan.is_none());
            let server = own.find_map(|record| server_for(ctx, record));
            let process = None;
            conf.listed = server.map(|server| Listed { server, process });
        }
    };
    match ResolvConf::edit(&file, choose) {
        // The container has gone, or has made the file its own.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
            Ok(())
        }
        done => done.or_failed(|| format!("cannot change `{}`", file.display())),
    }
}
