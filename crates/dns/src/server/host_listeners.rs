//! The DNS server's sockets on the host, for the containers on bridges.
//!
//! dnsmasq or Pi-hole may want port 53 too. So netpipe listens on a port of its own, to which an
//! nftables table redirects only its containers' queries. If the redirect is not available, netpipe
//! listens on port 53 itself.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt::Display, io};

use ipnetwork::IpNetwork;

use super::DnsServer;
use super::serve::{DnsListenerLocation, ListenerHandle, ListenerNetns};
use super::sockets::{DnsListenerSockets, SYSTEMD_FD_CLOSE_DELAY, close_unused_inherited_sockets};
use netpipe_context::agent::{
    UnrepairedProblemReport, raise_or_clear_failure_warning, replace_active_warnings,
};
use netpipe_exec::dns::port_redirect::{
    DNS_PORT, DnsRedirectAddresses, DnsRedirectTable, NETPIPE_DNS_PORT,
};

const RESTART_HINT: &str = "systemctl restart netpipe-dns";

struct BridgeListener {
    /// The port of the sockets: netpipe's own port, or 53 if that port cannot be bound or queries
    /// cannot be redirected.
    port: u16,
    handle: ListenerHandle,
}

#[derive(Default)]
pub(super) struct HostListeners {
    /// The running listeners, by the host's address on the bridge.
    active: HashMap<IpNetwork, BridgeListener>,
    failures: Vec<UnrepairedProblemReport>,
    /// The nftables table that redirects port 53. `None` while the server listens on no address, or
    /// if the kernel does not support the table.
    redirect: Option<DnsRedirectTable>,
    is_redirect_outdated: bool,
}

impl HostListeners {
    /// Returns whether something has failed that may work later, for example once another DNS
    /// server has exited.
    pub(super) fn needs_retry(&self) -> bool {
        !self.failures.is_empty() || self.is_redirect_outdated
    }

    pub(super) async fn set_listen_addresses(
        &mut self,
        server: &Arc<DnsServer>,
        addresses: &[IpNetwork],
    ) {
        self.stop_listeners_except(addresses).await;

        // Try to create the table only before the first listener starts, and not at each retry of
        // a listener that has failed.
        let is_first_attempt = self.active.is_empty() && self.failures.is_empty();
        if addresses.is_empty() {
            self.redirect = None;
        } else if is_first_attempt && self.redirect.is_none() {
            self.redirect = create_redirect_table();
        }

        let started = self.start_missing_listeners(server, addresses);
        if let Some(text) = replace_active_warnings("bridges", self.failures.clone()) {
            tracing::warn!("{text}");
        }

        // Close the previous server's host sockets that were not taken over. `bind_sockets` gives
        // them names that start with `h`.
        close_unused_inherited_sockets("h");
        self.update_redirect_table(server);
        for address in started {
            tracing::info!(at = %port_53_address(address), "DNS is answered");
        }
    }

    async fn stop_listeners_except(&mut self, addresses: &[IpNetwork]) {
        let obsolete: Vec<_> =
            self.active.extract_if(|address, _| !addresses.contains(address)).collect();
        for (_, BridgeListener { mut handle, .. }) in obsolete {
            // Wait until the sockets are closed, here and in systemd: the address may come back at
            // once with another prefix length.
            handle.tasks.shutdown().await;
            drop(handle);
            tokio::time::sleep(SYSTEMD_FD_CLOSE_DELAY).await;
        }
    }

    /// Starts a listener on each of `addresses` that has none, and replaces `self.failures`.
    /// Returns the addresses of the new listeners.
    fn start_missing_listeners(
        &mut self,
        server: &Arc<DnsServer>,
        addresses: &[IpNetwork],
    ) -> Vec<IpNetwork> {
        self.failures.clear();
        let mut started = Vec::new();
        for &address in addresses {
            if self.active.contains_key(&address) {
                continue;
            }
            match self.start_listener(server, address) {
                Ok(listener) => {
                    self.active.insert(address, listener);
                    started.push(address);
                }
                Err(error) => {
                    let warning = listen_failure_warning(port_53_address(address), error);
                    self.failures.push(warning);
                }
            }
        }
        started
    }

    fn start_listener(
        &self,
        server: &Arc<DnsServer>,
        address: IpNetwork,
    ) -> io::Result<BridgeListener> {
        let redirected_sockets = match self.redirect {
            Some(_) => bind_sockets(address.ip(), NETPIPE_DNS_PORT).ok(),
            None => None,
        };
        let (port, sockets) = match redirected_sockets {
            Some(sockets) => (NETPIPE_DNS_PORT, sockets),
            None => (DNS_PORT, bind_sockets(address.ip(), DNS_PORT)?),
        };

        let netns = ListenerNetns::Host;
        let handle = server.spawn_listener(sockets, DnsListenerLocation { netns, address })?;
        Ok(BridgeListener { port, handle })
    }

    pub(super) fn update_redirect_table(&mut self, server: &DnsServer) {
        let Some(redirect) = &mut self.redirect else {
            return;
        };

        let mut desired = DnsRedirectAddresses::default();
        for (address, listener) in &self.active {
            if listener.port != NETPIPE_DNS_PORT {
                continue;
            }

            let server_ip = address.ip();
            desired.servers.insert(server_ip);
            let names = server.names.read_lock();
            for client_ip in names.without_tenant.local_client_addresses() {
                if address.contains(client_ip) {
                    desired.clients.insert((client_ip, server_ip));
                }
            }
        }

        let description = "cannot redirect DNS queries";
        let result = redirect.replace_ips_in_redirect_nft_sets(desired);
        self.is_redirect_outdated = result.is_err();
        if let Some(text) = raise_or_clear_failure_warning(description, result.err(), RESTART_HINT)
        {
            tracing::warn!("{text}");
        }
    }
}

/// Creates the redirect table, or inherits it from the previous server. After a failure, logs a
/// warning and returns `None`.
fn create_redirect_table() -> Option<DnsRedirectTable> {
    match DnsRedirectTable::create_or_inherit(&crate::build_probe_query()) {
        Ok(table) => Some(table),
        Err(error) => {
            tracing::warn!(%error, "cannot redirect queries, so the DNS server needs port 53 for itself");
            None
        }
    }
}

pub(super) fn listen_failure_warning(
    name: impl Display,
    error: impl Display,
) -> UnrepairedProblemReport {
    let detail = format!("cannot serve DNS at {name}: {error}");
    UnrepairedProblemReport::new("dns", name, detail, "stop any other DNS server there")
}

fn port_53_address(address: IpNetwork) -> SocketAddr {
    SocketAddr::new(address.ip(), DNS_PORT)
}

/// Inherits or binds the sockets for one address. Their name in systemd's file descriptor store
/// starts with `h`, for host.
fn bind_sockets(address: IpAddr, port: u16) -> io::Result<DnsListenerSockets> {
    DnsListenerSockets::inherit_or_bind(
        &format!("h{address}/{port}"),
        SocketAddr::new(address, port),
    )
}
