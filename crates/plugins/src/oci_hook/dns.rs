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

use netpipe_attach::change::resolv_conf::record_container_dns_servers;
use netpipe_containers::StartingContainer;
use netpipe_context::{Context, agent};
use netpipe_dns::{find_usable_netpipe_nameserver, needs_netpipe_dns, netns_upstreams};
use netpipe_exec::dns::resolv_conf::{self, NetpipeNameserver, ResolvConf};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_host::dns::server::is_disabled_by_label;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watch};

/// How long an engine may take to connect a container, and to name its servers.
const RESOLV_CONF_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The files from which engines take a container's servers.
const HOST_RESOLV_CONF_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// What engines write if the host has no server that containers reach.
const FALLBACK_NAMESERVERS_IPV4: &str = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
const FALLBACK_NAMESERVERS_IPV6: &str =
    "nameserver 2001:4860:4860::8888\nnameserver 2001:4860:4860::8844\n";

/// Lists netpipe first in a starting container's resolv.conf. A container with its own DNS servers keeps its
/// file, and gets netpipe only in the place of Docker's server. A list `out` that needs netpipe makes it the only
/// server in every case.
pub fn set_agent_as_first_nameserver(
    ctx: &Context,
    starting: &StartingContainer,
    records: &[&AttachmentRecord],
) {
    let needy = records.iter().find(|record| needs_netpipe_dns(ctx, record));
    let is_alone = needy.is_some();
    if is_disabled_by_label(&starting.container.labels) && !is_alone {
        return;
    }
    let own = &starting.container.dns;
    let is_noted = if is_alone {
        starting.gets_dockers_server || !own.is_empty()
    } else {
        starting.gets_dockers_server && !own.is_empty()
    };
    for record in records.iter().filter(|_| is_noted) {
        record_container_dns_servers(ctx, record, own, starting.container.pid);
    }
    if let Some(record) = needy.filter(|_| is_noted) {
        // The first query may go to 127.0.0.11, where Docker's server is closed.
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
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
    let Some(server) = records
        .iter()
        .find_map(|record| find_usable_netpipe_nameserver(ctx, record))
    else {
        return;
    };
    let process = starting.container.pid;
    let listed = NetpipeNameserver { server, process };
    let engines = match (starting.is_docker(), starting.gets_dockers_server) {
        (true, true) => ResolvConfSource::DockersServer,
        (true, false) => ResolvConfSource::DockersCopy,
        (false, _) => ResolvConfSource::Podmans,
    };
    let cookie = records[0].netns_cookie;
    agent::make_dns_server_reload_container(&ctx.state_dir, cookie);
    let done = PrependAgentNameserverEdit {
        hides_fallback: FallbackDnsBlockSymlinkDir::new(&ctx.state_dir)
            .are_other_nameservers_hidden(cookie),
        file,
        listed,
        is_alone,
        engines,
    }
    .apply_now_or_in_background();
    if let Err(error) = done {
        ctx.warn(format!("cannot set {server} as its DNS server: {error}"));
    }
}

/// Whether the servers of a file are those that an engine gives by itself, and nobody's choice. It
/// leaves out those of loopback, and may leave out those of IPv6.
fn has_only_inherited_nameservers(text: &str, hosts: &[String]) -> bool {
    let told = resolv_conf::parse_nameservers(text);
    let defaults = format!("{FALLBACK_NAMESERVERS_IPV4}{FALLBACK_NAMESERVERS_IPV6}");
    let mut sources = hosts.iter().chain([&defaults]);
    told.is_empty()
        || sources.any(|source| {
            let all = resolv_conf::parse_nameservers(source);
            let far = all.iter().copied().filter(|server| !server.is_loopback());
            all == told
                || far.clone().eq(told.clone())
                || far.filter(IpAddr::is_ipv4).eq(told.clone())
        })
}

/// Does what Docker 28 does after the hook to a file that nobody has changed (`TransformForLegacyNw`).
fn without_loopback_nameservers(text: &str) -> String {
    let is_far = |line: &&str| {
        !resolv_conf::parse_nameservers(line)
            .iter()
            .any(IpAddr::is_loopback)
    };
    let far = text.lines().filter(is_far).flat_map(|line| [line, "\n"]);
    let far: String = far.collect();
    if resolv_conf::parse_nameservers(&far).is_empty() {
        far + FALLBACK_NAMESERVERS_IPV4
    } else {
        far
    }
}

/// The lines that an engine gives a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ResolvConfSource {
    DockersServer,
    /// The host's file, or the servers in Docker's configuration.
    DockersCopy,
    Podmans,
}

/// The listing of netpipe before the engine's servers.
#[derive(Debug, Serialize, Deserialize)]
pub struct PrependAgentNameserverEdit {
    file: PathBuf,
    listed: NetpipeNameserver,
    /// Whether netpipe takes the place of all other servers.
    #[serde(default)]
    is_alone: bool,
    #[serde(default)]
    hides_fallback: bool,
    engines: ResolvConfSource,
}

impl PrependAgentNameserverEdit {
    /// The option of `netpipe hook` that has one of these, as JSON.
    pub const CLI_OPTION_NAME: &str = "listing";

    fn apply_now_or_in_background(&self) -> io::Result<()> {
        if self.apply_if_file_ready()? {
            return Ok(());
        }
        let option = format!(
            "--{}={}",
            Self::CLI_OPTION_NAME,
            serde_json::to_string(self)?
        );
        process::spawn_self_detached(&["hook".into(), option.into()], None).map(drop)
    }

    fn apply_if_file_ready(&self) -> io::Result<bool> {
        // Closing a file that is open for writing is a change to inotify.
        let conf = ResolvConf::read(&self.file)?;
        let is_written = match self.engines {
            ResolvConfSource::DockersServer => conf.has_only_docker_nameserver(),
            ResolvConfSource::DockersCopy => true,
            ResolvConfSource::Podmans => !conf.engines.is_empty(),
        };
        if is_written {
            ResolvConf::edit_file(&self.file, |conf| self.insert_agent_nameserver(conf))?;
        }
        Ok(is_written)
    }

    fn insert_agent_nameserver(&self, conf: &mut ResolvConf) {
        let hosts =
            || HOST_RESOLV_CONF_FILES.map(|path| fs::read_to_string(path).unwrap_or_default());
        let is_hosts =
            || conf.listed.is_none() && has_only_inherited_nameservers(&conf.engines, &hosts());
        let is_nobodys_choice = match self.engines {
            ResolvConfSource::DockersServer => conf.has_only_docker_nameserver(),
            ResolvConfSource::DockersCopy => is_hosts(),
            ResolvConfSource::Podmans => {
                netns_upstreams::find_podman_dns_server(conf).is_some() || is_hosts()
            }
        };
        if is_nobodys_choice || self.is_alone {
            (conf.listed, conf.is_alone) = (Some(self.listed), self.is_alone);
            conf.hides_fallback = self.hides_fallback && !conf.has_only_docker_nameserver();
            if self.engines == ResolvConfSource::DockersCopy {
                conf.engines = without_loopback_nameservers(&conf.engines);
            }
        }
    }

    /// Waits until the engine has named its servers, and lists netpipe.
    pub fn wait_and_apply(&self) -> io::Result<()> {
        let end = Instant::now() + RESOLV_CONF_WAIT_TIMEOUT;
        let changes = watch::open_directory_watch(self.file.parent().unwrap_or(&self.file))?;
        while Instant::now() < end {
            watch::discard_inotify_events(&changes);
            match self.apply_if_file_ready() {
                Ok(false) => {
                    Interrupt::default().wait_any_readable(&[changes.as_fd()], Some(end))?;
                }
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
pub fn choose_search_domains(leased: &[String]) -> Vec<String> {
    let text = match leased {
        [] => fs::read_to_string(HOST_RESOLV_CONF_FILES[0]).unwrap_or_default(),
        _ => format!("search {}", leased.join(" ")),
    };
    let all = resolv_conf::search_list_with_netpipe_domain_first(&text).into_iter();
    all.map(ToOwned::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::{
        FALLBACK_NAMESERVERS_IPV4, has_only_inherited_nameservers, without_loopback_nameservers,
    };

    fn resolv_conf_text(servers: &str) -> String {
        let lines = servers.split_whitespace();
        lines
            .map(|one| ["nameserver ", one, "\n"].concat())
            .collect()
    }

    #[test]
    fn servers_that_somebody_asked_for_are_told_from_the_hosts() {
        let hosts = [
            resolv_conf_text("127.0.0.1 192.0.2.1 fd00::1 192.0.2.2"),
            resolv_conf_text(""),
        ];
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
            assert_eq!(
                has_only_inherited_nameservers(&resolv_conf_text(servers), &hosts),
                wanted,
                "{servers}"
            );
        }
    }

    #[test]
    fn the_hosts_loopback_is_not_the_containers() {
        assert_eq!(
            without_loopback_nameservers(&resolv_conf_text("::1 192.0.2.1")),
            resolv_conf_text("192.0.2.1")
        );
        let own = without_loopback_nameservers("nameserver 127.0.0.53\nsearch lan");
        assert_eq!(own, format!("search lan\n{FALLBACK_NAMESERVERS_IPV4}"));
    }
}
