//! Puts netpipe's DNS server at the top of the `resolv.conf` of a container that the OCI hook has
//! connected. If the user has chosen DNS servers, the container's *own* servers, the file is
//! normally left alone. Where the engine does not say so, the hook compares the file with the
//! host's.
//!
//! Docker 26 and later write their embedded server to the file after the hook, and only if it is
//! unmodified (`rebuildDNS` in libnetwork/sandbox_dns_unix.go). Podman 5 has an empty file during
//! the hook, and overwrites it later (`completeNetworkSetup` in libpod/container_internal.go). For
//! these containers, a background process waits for the engine's write, and then applies the edit.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use netpipe_attach::change::network_dns;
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

/// How long to wait for the engine to connect a container and write its resolv.conf.
const RESOLV_CONF_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the resolv.conf is read if its directory cannot be watched.
const RESOLV_CONF_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The host files from which engines copy a container's DNS servers.
const HOST_RESOLV_CONF_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// The IPv4 nameservers that engines write if the host has none that containers can reach.
const PUBLIC_NAMESERVERS_IPV4: &str = "nameserver 8.8.8.8\nnameserver 8.8.4.4\n";
const PUBLIC_NAMESERVERS_IPV6: &str =
    "nameserver 2001:4860:4860::8888\nnameserver 2001:4860:4860::8844\n";

/// Makes netpipe the first nameserver in a starting container's resolv.conf. There are exceptions:
///
/// - If a label disables netpipe's DNS, nothing changes.
/// - If the container has its own DNS servers, the file stays unchanged, and netpipe only replaces
///   Docker's embedded server.
/// - If the file lists other servers than the engine's defaults, it stays unchanged too.
/// - If a link needs netpipe's DNS, for its outbound access list or its tenant's exit, netpipe
///   becomes the only server even in these cases.
pub fn set_agent_as_first_nameserver(
    ctx: &Context,
    starting: &StartingContainer,
    records: &[&AttachmentRecord],
) {
    let record_needing_dns = records.iter().find(|record| needs_netpipe_dns(ctx, record));
    let must_be_only_server = record_needing_dns.is_some();
    if is_disabled_by_label(&starting.container.labels) && !must_be_only_server {
        return write_network_dns_to_resolv_conf(ctx, starting, records);
    }

    record_container_servers_if_needed(ctx, starting, records, record_needing_dns.copied());

    let has_own_servers = !starting.container.dns.is_empty();
    // With Docker's embedded server, netpipe answers in its place, so the file can stay.
    let must_replace_own_servers = must_be_only_server && !starting.uses_docker_dns;
    if has_own_servers && !must_replace_own_servers {
        return;
    }
    let Some(file) = starting.container.resolv_conf.clone() else {
        return;
    };
    let sorted_records = sort_by_dns_preference(records);
    let Some(server) =
        sorted_records.iter().find_map(|record| find_usable_netpipe_nameserver(ctx, record))
    else {
        return write_network_dns_to_resolv_conf(ctx, starting, records);
    };

    // A server was found, so there is a record. All records have the same network namespace.
    let netns_cookie = sorted_records[0].netns_cookie;
    agent::make_dns_server_reload_container(&ctx.state_dir, netns_cookie);
    let edit = PrependAgentNameserverEdit {
        file,
        listed: Some(NetpipeNameserver { server, process: starting.container.pid }),
        network_servers: Vec::new(),
        is_alone: must_be_only_server,
        hides_fallback: FallbackDnsBlockSymlinkDir::new(&ctx.state_dir)
            .are_other_nameservers_hidden(netns_cookie),
        source: ResolvConfSource::of(starting),
    };
    if let Err(error) = edit.apply_now_or_in_background() {
        ctx.warn(format!("cannot set {server} as its DNS server: {error}"));
    }
}

/// Gives the `--dns` servers of its network to a container that does not query netpipe's server.
fn write_network_dns_to_resolv_conf(
    ctx: &Context,
    starting: &StartingContainer,
    records: &[&AttachmentRecord],
) {
    let has_servers = |record: &&&AttachmentRecord| !record.network_dns_servers().is_empty();
    let Some(record) = records.iter().find(has_servers) else {
        return;
    };
    if !starting.container.dns.is_empty() {
        return;
    }
    if starting.uses_docker_dns {
        if !is_disabled_by_label(&starting.container.labels) {
            network_dns::take_over_docker_embedded_dns(ctx, record, starting.container.pid);
        }
        return;
    }
    let Some(file) = starting.container.resolv_conf.clone() else {
        let reason = "its engine has given it no resolv.conf";
        return network_dns::warn_of_ignored_servers(ctx, record, reason);
    };

    let edit = PrependAgentNameserverEdit {
        file,
        listed: None,
        network_servers: record.network_dns_servers().to_vec(),
        is_alone: false,
        hides_fallback: false,
        source: ResolvConfSource::of(starting),
    };
    if let Err(error) = edit.apply_now_or_in_background() {
        network_dns::warn_of_ignored_servers(ctx, record, &format!("of this error: {error}"));
    }
}

/// Orders a container's links by how well their DNS servers suit it.
///
/// Links into a tenant come first, because only the tenant's DNS server resolves the names in it.
/// These links are ordered by metric, which puts internal networks last.
fn sort_by_dns_preference<'a>(records: &[&'a AttachmentRecord]) -> Vec<&'a AttachmentRecord> {
    let (mut sorted, other_links): (Vec<&AttachmentRecord>, Vec<&AttachmentRecord>) =
        records.iter().copied().partition(|record| record.tenant.is_some());
    sorted.sort_by_key(|record| record.metric);
    sorted.extend(other_links);
    sorted
}

/// Records the container's own DNS servers, if netpipe's server takes their place and must forward
/// to them. `record_needing_dns` is a link that needs netpipe's DNS, for its outbound access list
/// or its tenant's exit.
fn record_container_servers_if_needed(
    ctx: &Context,
    starting: &StartingContainer,
    records: &[&AttachmentRecord],
    record_needing_dns: Option<&AttachmentRecord>,
) {
    let servers = &starting.container.dns;
    let has_own_servers = !servers.is_empty();
    let must_record = if record_needing_dns.is_some() {
        // netpipe replaces whichever server the container would use.
        starting.uses_docker_dns || has_own_servers
    } else {
        // netpipe replaces only Docker's embedded server, which would forward to the own servers.
        starting.uses_docker_dns && has_own_servers
    };
    if !must_record {
        return;
    }

    for record in records {
        record_container_dns_servers(ctx, record, servers, starting.container.pid);
    }
    if let Some(record) = record_needing_dns {
        // Make the DNS server reload the container now: its first query may go to 127.0.0.11, where
        // Docker's server is blocked.
        agent::make_dns_server_reload_container(&ctx.state_dir, record.netns_cookie);
    }
}

/// Returns whether the nameservers in `text` look like an engine's defaults rather than a user's
/// choice.
///
/// `host_files` are the contents of the host's `resolv.conf` files. An engine copies the host's
/// servers without loopback addresses, and possibly without IPv6 addresses.
fn has_only_inherited_nameservers(text: &str, host_files: &[String]) -> bool {
    let listed = resolv_conf::parse_nameservers(text);
    if listed.is_empty() {
        return true;
    }

    let defaults = format!("{PUBLIC_NAMESERVERS_IPV4}{PUBLIC_NAMESERVERS_IPV6}");
    host_files.iter().chain([&defaults]).any(|resolv_conf_text| {
        let servers = resolv_conf::parse_nameservers(resolv_conf_text);
        let non_loopback: Vec<_> =
            servers.iter().copied().filter(|server| !server.is_loopback()).collect();
        let ipv4_only: Vec<_> = non_loopback.iter().copied().filter(IpAddr::is_ipv4).collect();
        listed == servers || listed == non_loopback || listed == ipv4_only
    })
}

/// Removes loopback nameservers, as Docker 28 does to an unmodified resolv.conf after the hook
/// (`TransformForLegacyNw`). If no nameserver remains, adds the public servers.
fn without_loopback_nameservers(text: &str) -> String {
    let is_kept =
        |line: &&str| !resolv_conf::parse_nameservers(line).iter().any(IpAddr::is_loopback);
    let filtered: String = text.lines().filter(is_kept).flat_map(|line| [line, "\n"]).collect();

    if resolv_conf::parse_nameservers(&filtered).is_empty() {
        filtered + PUBLIC_NAMESERVERS_IPV4
    } else {
        filtered
    }
}

/// What the engine writes into a container's resolv.conf.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum ResolvConfSource {
    /// The address of Docker's embedded DNS server.
    DockersServer,
    /// Docker's copy of the host's resolv.conf, or the servers in Docker's configuration.
    DockersCopy,
    /// Podman's own DNS server, or Podman's copy of the host's servers.
    Podmans,
}

impl ResolvConfSource {
    fn of(starting: &StartingContainer) -> Self {
        if !starting.is_docker() {
            Self::Podmans
        } else if starting.uses_docker_dns {
            Self::DockersServer
        } else {
            Self::DockersCopy
        }
    }
}

/// A pending edit that lists netpipe before the engine's servers in a resolv.conf.
#[derive(Debug, Serialize, Deserialize)]
pub struct PrependAgentNameserverEdit {
    file: PathBuf,
    /// The nameserver line for netpipe's server, or `None` to list `network_servers`.
    listed: Option<NetpipeNameserver>,
    #[serde(default)]
    network_servers: Vec<IpAddr>,
    /// Whether netpipe replaces all other nameservers.
    #[serde(default)]
    is_alone: bool,
    /// Whether the engine's servers are commented out while netpipe's server is in use.
    #[serde(default)]
    hides_fallback: bool,
    /// What the engine writes into `file`.
    #[serde(rename = "engines")]
    source: ResolvConfSource,
}

impl PrependAgentNameserverEdit {
    /// The option of `netpipe hook` that passes this edit, as JSON, to the background process.
    pub const CLI_OPTION_NAME: &str = "listing";

    /// Applies the edit if the file is ready, and otherwise starts `netpipe hook` as a detached
    /// process that waits for the file.
    fn apply_now_or_in_background(&self) -> io::Result<()> {
        if self.apply_if_file_ready()? {
            return Ok(());
        }

        let option = format!("--{}={}", Self::CLI_OPTION_NAME, serde_json::to_string(self)?);
        process::spawn_self_detached(&["hook".into(), option.into()], None).map(drop)
    }

    /// Applies the edit if the engine has written the file. Returns whether the engine has done so.
    fn apply_if_file_ready(&self) -> io::Result<bool> {
        // Open the file read-only first: closing a writable file would trigger the inotify watch
        // again.
        let conf = ResolvConf::read(&self.file)?;
        // Docker's copy of the host's file exists before the hook runs. Any other content comes
        // later, so check whether the engine has written it.
        let is_written = match self.source {
            ResolvConfSource::DockersServer => conf.has_only_docker_nameserver(),
            ResolvConfSource::DockersCopy => true,
            ResolvConfSource::Podmans => !conf.engine_lines.is_empty(),
        };
        if is_written {
            ResolvConf::edit_file(&self.file, |conf| self.insert_agent_nameserver(conf))?;
        }
        Ok(is_written)
    }

    /// Lists netpipe's server in `conf`, if the listed servers are the engine's defaults or netpipe
    /// must be the only server.
    fn insert_agent_nameserver(&self, conf: &mut ResolvConf) {
        let read_host_files =
            || HOST_RESOLV_CONF_FILES.map(|path| fs::read_to_string(path).unwrap_or_default());
        let is_inherited_from_host = || {
            conf.netpipe_server.is_none()
                && has_only_inherited_nameservers(&conf.engine_lines, &read_host_files())
        };
        let is_engine_default = match self.source {
            ResolvConfSource::DockersServer => conf.has_only_docker_nameserver(),
            ResolvConfSource::DockersCopy => is_inherited_from_host(),
            ResolvConfSource::Podmans => {
                netns_upstreams::find_podman_dns_server(conf).is_some() || is_inherited_from_host()
            }
        };

        if self.listed.is_none() {
            // Only Podman does not say whether the servers are the container's own.
            let is_docker = self.source != ResolvConfSource::Podmans;
            if is_docker || (is_engine_default && !conf.lists_podman_dns_server()) {
                conf.network_servers.clone_from(&self.network_servers);
            }
        } else if is_engine_default || self.is_alone {
            conf.netpipe_server = self.listed;
            conf.is_only_server = self.is_alone;
            conf.hides_fallback = self.hides_fallback && !conf.has_only_docker_nameserver();
            // Docker does not touch a modified file, so remove the loopback servers as it would
            // have.
            if self.source == ResolvConfSource::DockersCopy {
                conf.engine_lines = without_loopback_nameservers(&conf.engine_lines);
            }
        }
    }

    pub fn wait_and_apply(&self) -> io::Result<()> {
        let deadline = Instant::now() + RESOLV_CONF_WAIT_TIMEOUT;
        // Many containers that start at once can use up the inotify instances.
        let directory_watch =
            watch::open_directory_watch(self.file.parent().unwrap_or(&self.file)).ok();

        while Instant::now() < deadline {
            // Discard old events before each check, so that the wait ends only on a later change.
            let watched = directory_watch.as_ref().map(AsFd::as_fd);
            let is_watched = watched.is_some_and(watch::discard_events);
            let until =
                if is_watched { deadline } else { Instant::now() + RESOLV_CONF_POLL_INTERVAL };
            match self.apply_if_file_ready() {
                Ok(false) => {
                    Interrupt::default().wait_any_readable(watched.as_slice(), Some(until))?;
                }
                // The container has been removed.
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                result => return result.map(drop),
            }
        }
        Err(io::Error::other("its engine has set no DNS servers"))
    }
}

/// Returns the DNS search list for a container whose only nameserver is netpipe.
///
/// The list has netpipe's domain first, then the `leased` domains from DHCP, or the host's search
/// domains if `leased` is empty.
pub fn choose_search_domains(leased: &[String]) -> Vec<String> {
    let text = match leased {
        [] => fs::read_to_string(HOST_RESOLV_CONF_FILES[0]).unwrap_or_default(),
        _ => format!("search {}", leased.join(" ")),
    };
    resolv_conf::search_list_with_netpipe_domain_first(&text)
        .into_iter()
        .map(ToOwned::to_owned)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{
        PUBLIC_NAMESERVERS_IPV4, has_only_inherited_nameservers, without_loopback_nameservers,
    };

    fn resolv_conf_text(servers: &str) -> String {
        servers.split_whitespace().map(|server| ["nameserver ", server, "\n"].concat()).collect()
    }

    #[test]
    fn inherited_nameservers_are_distinguished_from_chosen_ones() {
        let hosts =
            [resolv_conf_text("127.0.0.1 192.0.2.1 fd00::1 192.0.2.2"), resolv_conf_text("")];

        for (servers, expected) in [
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
                expected,
                "{servers}"
            );
        }
    }

    #[test]
    fn loopback_nameservers_are_removed() {
        assert_eq!(
            without_loopback_nameservers(&resolv_conf_text("::1 192.0.2.1")),
            resolv_conf_text("192.0.2.1")
        );

        let filtered = without_loopback_nameservers("nameserver 127.0.0.53\nsearch lan");
        assert_eq!(filtered, format!("search lan\n{PUBLIC_NAMESERVERS_IPV4}"));
    }
}
