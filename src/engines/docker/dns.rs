//! DNS for containers on Docker networks that netpipe drives. A network driver cannot set a DNS
//! server, and Docker embeds its own in each container. So once a container is connected, the agent
//! lists itself before Docker's server, and forwards unknown names to it.
//!
//! On a network that netpipe serves, it does so in Docker's last call before the first instruction.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

use crate::error::{Context as _, Result};
use crate::exec::resolver::{Listed, ResolvConf};
use crate::ops::Context;
use crate::ops::dns::sandbox::{can_ask, is_alone};
use crate::ops::host::name_server::{self, ANSWERS, is_refused, server_for};
use crate::registry::record::AttachmentRecord;
use crate::resolve::Starting;
use crate::spec::Target;
use crate::sys::netns::Netns;

/// Whether a server is in a subnet of an attachment.
fn is_near(record: &AttachmentRecord, server: IpAddr) -> bool {
    let own = record.own_addresses();
    own.iter().any(|own| own.contains(server))
}

/// Lists the agent for a container on a served network, once Docker has moved the link and named its own
/// server. Docker keeps the container locked meanwhile, so it cannot be asked. If this finds no container,
/// [`follow`] comes a moment later.
pub fn has_joined(ctx: &Context, record: &AttachmentRecord, sandbox: &Path) -> Result<()> {
    if !ANSWERS.load(Ordering::Relaxed) {
        return Ok(());
    }
    let netns = Netns::open(sandbox)?;
    let starting = Starting::in_namespace(&netns).filter(|found| !is_refused(&found.labels));
    let Some(file) = starting.and_then(|found| found.resolv_conf) else {
        return Ok(());
    };
    edit(&file, |conf| {
        if is_alone(conf) && conf.listed.is_none() {
            let (server, process) = (name_server::server_in(ctx, record, &netns), None);
            conf.listed = server.map(|server| Listed { server, process });
        }
    })
}

/// Keeps the agent first in a container's resolv.conf while one of its networks reaches the agent,
/// unless it has its own DNS servers. Reachability is tested when the container gains a link or
/// loses the one in use.
pub fn follow(ctx: &Context, container: &str, has_new_link: bool) -> Result<()> {
    if !ANSWERS.load(Ordering::Relaxed) {
        return Ok(());
    }
    let found = ctx.engine()?.resolver(container, &ctx.interrupt)?;
    let is_wanted = !is_refused(&found.labels) && !found.has_own_servers;
    let Some(file) = found.file.filter(|_| is_wanted) else {
        return Ok(());
    };
    let records = ctx.registry()?.of_target(&Target::Container(found.name))?;
    let is_reached = |now: &Listed| records.iter().any(|record| is_near(record, now.server));
    let choose = |conf: &mut ResolvConf| {
        let stays = conf.listed.as_ref().map_or(!has_new_link, is_reached);
        if is_alone(conf) && !stays {
            let mut own = records.iter().filter(|record| can_ask(record));
            let server = own.find_map(|record| server_for(ctx, record));
            let process = None;
            conf.listed = server.map(|server| Listed { server, process });
        }
    };
    edit(&file, choose)
}

fn edit(file: &Path, edit: impl FnOnce(&mut ResolvConf)) -> Result<()> {
    match ResolvConf::edit(file, edit) {
        // The container has gone, or has made the file its own.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {
            Ok(())
        }
        done => done.or_failed(|| format!("cannot change `{}`", file.display())),
    }
}
