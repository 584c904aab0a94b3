//! Finds the addresses and ports at which this host's store listens.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::store_names::resolve_urls;
use netpipe_base::Result;
use netpipe_context::records::shared_config::SharedStoreConfig;
use netpipe_context::settings_file::{SettingsFile, resolve_setup_root};
use netpipe_context::{Context, links};
use netpipe_store::{DEFAULT_CLIENT_PORT, MemberEndpointUrl, local_member};

/// etcd's default port for members, which serves its clients' API too.
const DEFAULT_PEER_PORT: u16 = 2380;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct StoreEndpoints {
    pub addresses: BTreeSet<SocketAddr>,
    /// The ports of a store on this host, which may listen at all of the host's addresses.
    pub local_ports: BTreeSet<u16>,
    /// The ports for which no address is known, and that could therefore be anywhere.
    pub unresolved_ports: BTreeSet<u16>,
    /// The ports of a fabric's own store, which any of its hosts may run.
    pub fabric_ports: BTreeSet<u16>,
}

impl StoreEndpoints {
    /// `earlier` are the addresses that an earlier call has found.
    pub fn find(ctx: &Context, earlier: &[SocketAddr]) -> Result<Self> {
        let membership = ctx.membership.as_ref();
        let with_own_store = membership.filter(|membership| membership.etcd.is_none());
        let urls = match with_own_store {
            Some(_) => Vec::new(),
            None => list_store_endpoint_urls(ctx),
        };
        // Without URLs, this forgets the names of a former store.
        let resolved = resolve_urls(ctx, &urls);

        if let Some(membership) = with_own_store {
            let fabric = &membership.fabric;
            let ports = BTreeSet::from([fabric.store_client_port(), fabric.store_raft_peer_port()]);
            return Ok(Self { local_ports: ports.clone(), fabric_ports: ports, ..Self::default() });
        }

        if urls.is_empty() {
            return Ok(Self::default());
        }
        let host_addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
        let host_ips = Vec::from_iter(host_addresses.iter().map(|address| address.ip.ip()));
        Ok(Self::combine(&urls, resolved, earlier, &host_ips))
    }

    /// Combines the addresses to which `urls` have `resolved` with the `earlier` ones. A name's
    /// earlier addresses stay, because an answer may list only some, and the DNS may be down.
    fn combine(
        urls: &[MemberEndpointUrl],
        resolved: Vec<SocketAddr>,
        earlier: &[SocketAddr],
        host_ips: &[IpAddr],
    ) -> Self {
        let mut endpoints = Self::default();
        let mut addresses = resolved;
        for url in urls.iter().filter(|url| url.needs_dns()) {
            // Only the DNS knows the ports of an `srv:` endpoint.
            let port = url.tcp_port();
            let has_port = |address: &SocketAddr| port.is_none_or(|port| address.port() == port);
            addresses.extend(earlier.iter().copied().filter(has_port));
            if !addresses.iter().any(has_port) {
                let port = port.unwrap_or(DEFAULT_CLIENT_PORT);
                endpoints.unresolved_ports.extend(client_port_with_default_peer_port(port));
            }
        }

        for address in addresses {
            let ip = address.ip().to_canonical();
            for port in client_port_with_default_peer_port(address.port()) {
                endpoints.addresses.insert((ip, port).into());
                if ip.is_loopback() || ip.is_unspecified() || host_ips.contains(&ip) {
                    endpoints.local_ports.insert(port);
                }
            }
        }
        endpoints
    }
}

fn client_port_with_default_peer_port(port: u16) -> impl Iterator<Item = u16> {
    let peer_port = (port == DEFAULT_CLIENT_PORT).then_some(DEFAULT_PEER_PORT);
    [port].into_iter().chain(peer_port)
}

/// Returns the file in which the host's own member lists the other members, if there is one.
pub fn find_members_file(ctx: &Context) -> Option<PathBuf> {
    let socket = local_member::host_store_socket_path(&ctx.state_dir);
    Some(local_member::path_of_member_urls_file(&socket)).filter(|path| path.exists())
}

/// Returns the store's URLs, including those of this host's own member and of its peers.
fn list_store_endpoint_urls(ctx: &Context) -> Vec<MemberEndpointUrl> {
    let Some(config) = ctx.records.shared_store_config() else {
        return Vec::new();
    };

    // The members may have changed since this process has read its settings.
    let own_member = SharedStoreConfig::for_local_member(&ctx.state_dir);
    let current = own_member.filter(|member| member.is_same_store(config));
    let mut urls = current.as_ref().unwrap_or(config).access.endpoints.clone();

    let settings = SettingsFile::load_from_root(&resolve_setup_root(Some(&ctx.state_dir)));
    let options = settings.ok().and_then(|file| file.member);
    for (name, value) in options.unwrap_or_default() {
        if matches!(name, "listen-client" | "listen-peer" | "initial-cluster") {
            let words = value.split([',', '=']).filter(|word| word.contains("://"));
            urls.extend(words.filter_map(|word| word.trim().parse().ok()));
        }
    }
    urls
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;
    use std::str::FromStr;

    use super::StoreEndpoints;

    fn parse_words<T: FromStr<Err: Debug>, C: FromIterator<T>>(text: &str) -> C {
        let words = text.split_whitespace();
        words.map(|word| word.parse().unwrap()).collect()
    }

    fn combine(urls: &str, resolved: &str, earlier: &str) -> StoreEndpoints {
        let urls: Vec<_> = parse_words(urls);
        let earlier: Vec<_> = parse_words(earlier);
        let host_ips = ["192.0.2.1".parse().unwrap()];
        StoreEndpoints::combine(&urls, parse_words(resolved), &earlier, &host_ips)
    }

    #[test]
    fn only_a_name_keeps_its_earlier_addresses() {
        let earlier = "192.0.2.8:443 192.0.2.8:444";

        let by_name = combine("https://db:443", "192.0.2.9:443", earlier);
        let by_address = combine("https://192.0.2.9:443", "192.0.2.9:443", earlier);

        let both = parse_words("192.0.2.8:443 192.0.2.9:443");
        assert_eq!(by_name.addresses, both);
        assert_eq!(by_address.addresses, parse_words("192.0.2.9:443"));
    }

    #[test]
    fn a_port_is_closed_everywhere_only_while_it_has_no_address() {
        for (urls, earlier, closed) in [
            ("db:4001", "", "4001"),
            ("db:4001", "192.0.2.8:4001", ""),
            ("db", "192.0.2.8:4001", "2379 2380"),
            ("srv:example.com", "", "2379 2380"),
            ("srv:example.com", "192.0.2.8:4001", ""),
            ("unix:///run/kv.sock", "", ""),
        ] {
            let endpoints = combine(urls, "", earlier);
            assert_eq!(endpoints.unresolved_ports, parse_words(closed), "{urls}");
        }
    }

    #[test]
    fn a_store_on_the_host_is_closed_at_all_its_addresses() {
        let resolved = "127.0.0.1:1 [::]:2 [::ffff:192.0.2.1]:3 192.0.2.9:4";

        let endpoints = combine("", resolved, "");

        assert_eq!(endpoints.local_ports, parse_words("1 2 3"));
    }
}
