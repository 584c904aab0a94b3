//! The DNS servers of containers that connect at their start.
//!
//! Docker 26 and later name their own server in a container's resolv.conf after the hook, and only if
//! nobody has changed the file (`rebuildDNS` in libnetwork/sandbox_dns_unix.go). Podman 5 has an empty
//! file during the hook, and writes over it (`completeNetworkSetup` in libpod/container_internal.go).
//! For these containers, the hook leaves a process behind that waits for the engine's change.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use netpipe_attach::change::resolver::note_servers;
use netpipe_containers::Starting;
use netpipe_context::{Context, agent};
use netpipe_dns::{needs_netpipe_dns, sandbox, server_for};
use netpipe_exec::dns::resolver::{self, Listed, ResolvConf};
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_host::dns::server::is_refused;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch};

/// How long an engine may take to connect a container, and to name its servers.
const CONNECTS: Duration = Duration::from_secs(60);

/// The files from which engines take a container's servers.
const HOSTS: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// What engines write if the host has no server that containers reach.
const DEFAULTS: &str = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
const DEFAULTS_OF_IPV6: &str = "nameserver 2001:4860:4860::8888\nnameserver 2001:4860:4860::8844\n";

/// Lists netpipe first in a starting container's resolv.conf. A container with its own DNS servers keeps its
/// file, and gets netpipe only in the place of Docker's server. A list `out` that needs netpipe makes it the only
/// server in every case.
pub fn prefer(ctx: &Context, starting: &Starting, records: &[&AttachmentRecord]) {
    let needy = records.iter().find(|record| needs_netpipe_dns(ctx, record));
    let is_alone = needy.is_some();
    if is_refused(&starting.container.labels) && !is_alone {
        return;
    }
    let own = &starting.container.dns;
    let is_noted = match is_alone {
        true => starting.gets_dockers_server || !own.is_empty(),
        false => starting.gets_dockers_server && !own.is_empty(),
    };
    for record in records.iter().filter(|_| is_noted) {
        note_servers(ctx, record, own, starting.container.pid);
    }
    if let Some(record) = needy.filter(|_| is_noted) {
        // The first query may go to 127.0.0.11, where Docker's server is closed.
        agent::await_dns(&ctx.state_dir, record.netns_cookie);
    }
    let may_change = own.is_empty() || is_alone && !starting.gets_dockers_server;
    let Some(file) = starting
        .container
        .resolv_conf
        .clone()
        .filter(|_| may_change)
    else {
        return;
    };
    // A tenant's names are told nowhere else. An internal network has the highest metric.
    let mut records = records.to_vec();
    records.sort_by_key(|record| {
        (
            record.tenant.is_none(),
            record.tenant.as_ref().and(record.metric),
        )
    });
    let Some(server) = records.iter().find_map(|record| server_for(ctx, record)) else {
        return;
    };
    let process = starting.container.pid;
    let listed = Listed { server, process };
    let engines = match (starting.is_dockers(), starting.gets_dockers_server) {
        (true, true) => Engines::DockersServer,
        (true, false) => Engines::DockersCopy,
        (false, _) => Engines::Podmans,
    };
    let cookie = records[0].netns_cookie;
    agent::await_dns(&ctx.state_dir, cookie);
    let done = Listing {
        hides_fallback: Fallbacks::of(&ctx.state_dir).hides_others(cookie),
        file,
        listed,
        is_alone,
        engines,
    }
    .now_or_later();
    if let Err(error) = done {
        ctx.warn(format!("cannot set {server} as its DNS server: {error}"));
    }
}

/// Whether the servers of a file are those that an engine gives by itself, and nobody's choice. It
/// leaves out those of loopback, and may leave out those of IPv6.
fn is_inherited(text: &str, hosts: &[String]) -> bool {
    let told = resolver::servers(text);
    let defaults = format!("{DEFAULTS}{DEFAULTS_OF_IPV6}");
    let mut sources = hosts.iter().chain([&defaults]);
    told.is_empty()
        || sources.any(|source| {
            let all = resolver::servers(source);
            let far = all.iter().copied().filter(|server| !server.is_loopback());
            all == told
                || far.clone().eq(told.clone())
                || far.filter(IpAddr::is_ipv4).eq(told.clone())
        })
}

/// Does what Docker 28 does after the hook to a file that nobody has changed (`TransformForLegacyNw`).
fn without_loopback(text: &str) -> String {
    let is_far = |line: &&str| !resolver::servers(line).iter().any(IpAddr::is_loopback);
    let far = text.lines().filter(is_far).flat_map(|line| [line, "\n"]);
    let far: String = far.collect();
    match resolver::servers(&far).is_empty() {
        true => far + DEFAULTS,
        false => far,
    }
}

/// The lines that an engine gives a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Engines {
    DockersServer,
    /// The host's file, or the servers in Docker's configuration.
    DockersCopy,
    Podmans,
}

/// The listing of netpipe before the engine's servers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Listing {
    file: PathBuf,
    listed: Listed,
    /// Whether netpipe takes the place of all other servers.
    #[serde(default)]
    is_alone: bool,
    #[serde(default)]
    hides_fallback: bool,
    engines: Engines,
}

impl Listing {
    /// The option of `netpipe hook` that has one of these, as JSON.
    pub const OPTION: &str = "listing";

    fn now_or_later(&self) -> io::Result<()> {
        if self.is_done()? {
            return Ok(());
        }
        let option = format!("--{}={}", Self::OPTION, serde_json::to_string(self)?);
        process::start_again(&["hook".into(), option.into()], None).map(drop)
    }

    fn is_done(&self) -> io::Result<bool> {
        // Closing a file that is open for writing is a change to inotify.
        let conf = ResolvConf::read(&self.file)?;
        let is_written = match self.engines {
            Engines::DockersServer => conf.has_only_dockers(),
            Engines::DockersCopy => true,
            Engines::Podmans => !conf.engines.is_empty(),
        };
        if is_written {
            ResolvConf::edit(&self.file, |conf| self.list(conf))?;
        }
        Ok(is_written)
    }

    fn list(&self, conf: &mut ResolvConf) {
        let hosts = || HOSTS.map(|path| fs::read_to_string(path).unwrap_or_default());
        let is_hosts = || conf.listed.is_none() && is_inherited(&conf.engines, &hosts());
        let is_nobodys_choice = match self.engines {
            Engines::DockersServer => conf.has_only_dockers(),
            Engines::DockersCopy => is_hosts(),
            Engines::Podmans => sandbox::podmans_server(conf).is_some() || is_hosts(),
        };
        if is_nobodys_choice || self.is_alone {
            (conf.listed, conf.is_alone) = (Some(self.listed), self.is_alone);
            conf.hides_fallback = self.hides_fallback && !conf.has_only_dockers();
            if self.engines == Engines::DockersCopy {
                conf.engines = without_loopback(&conf.engines);
            }
        }
    }

    /// Waits until the engine has named its servers, and lists netpipe.
    pub fn wait(&self) -> io::Result<()> {
        let end = Instant::now() + CONNECTS;
        let changes = watch::directory(self.file.parent().unwrap_or(&self.file))?;
        while Instant::now() < end {
            watch::forget(&changes);
            match self.is_done() {
                Ok(false) => Interrupt::default().sleep(&[changes.as_fd()], Some(end))?,
                // The container has been removed.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                done => return done.map(drop),
            }
        }
        Err(io::Error::other("its engine has set no DNS servers"))
    }
}

/// The search list for a container whose engine takes netpipe as its only server: with the
/// domains of its leases, or else the host's.
pub fn search_list(leased: &[String]) -> Vec<String> {
    let text = match leased {
        [] => fs::read_to_string(HOSTS[0]).unwrap_or_default(),
        _ => format!("search {}", leased.join(" ")),
    };
    let all = resolver::search(&text).into_iter();
    all.map(ToOwned::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::{DEFAULTS, is_inherited, without_loopback};

    fn file(servers: &str) -> String {
        let lines = servers.split_whitespace();
        lines
            .map(|one| ["nameserver ", one, "\n"].concat())
            .collect()
    }

    #[test]
    fn servers_that_somebody_asked_for_are_told_from_the_hosts() {
        let hosts = [file("127.0.0.1 192.0.2.1 fd00::1 192.0.2.2"), file("")];
        for (servers, wanted) in [
            ("", true),
            ("127.0.0.1 192.0.2.1 fd00::1 192.0.2.2", true),
            ("192.0.2.1 fd00::1 192.0.2.2", true),
            ("192.0.2.1 192.0.2.2", true),
            ("8.8.8.8 8.8.4.4", true),
            ("8.8.8.8", false),
            ("192.0.2.2", false),
            ("192.0.2.2 192.0.2.1", false),
            ("127.0.0.1", false),
            ("127.0.0.11", false),
        ] {
            assert_eq!(is_inherited(&file(servers), &hosts), wanted, "{servers}");
        }
    }

    #[test]
    fn the_hosts_loopback_is_not_the_containers() {
        assert_eq!(without_loopback(&file("::1 192.0.2.1")), file("192.0.2.1"));
        let own = without_loopback("nameserver 127.0.0.53\nsearch lan");
        assert_eq!(own, format!("search lan\n{DEFAULTS}"));
    }
}
