//! The sockets of the DNS server on the host. It listens at a port of its own, to which the kernel brings the
//! questions for port 53; where that cannot be had, at port 53 itself.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt::Display, io};

use ipnetwork::IpNetwork;

use super::DnsServer;
use super::serve::{ListenerHandle, ListenerNetns, ListenerNetnsAndAddress};
use super::sockets::{SYSTEMD_FD_CLOSE_DELAY, UdpAndTcpSockets, close_unused_inherited_sockets};
use netpipe_context::agent::{
    UnrepairedProblemReport, raise_or_clear_failure_warning, replace_active_warnings,
};
use netpipe_exec::dns::port_redirect::{
    DNS_PORT, DnsRedirectTable, NETPIPE_DNS_PORT, RedirectedServerAndClientIps,
};

const RESTART_HINT: &str = "systemctl restart netpipe-dns";

#[derive(Default)]
pub(super) struct HostListeners {
    served: HashMap<IpNetwork, (u16, ListenerHandle)>,
    /// The addresses at which the last attempt to listen has failed.
    refused: Vec<UnrepairedProblemReport>,
    /// None while no address is served, and on a kernel without such tables.
    redirect: Option<DnsRedirectTable>,
    /// Whether the table lacks a change.
    is_behind: bool,
}

impl HostListeners {
    /// Whether something has failed that may work later: another server may end.
    pub(super) fn needs_retry(&self) -> bool {
        !self.refused.is_empty() || self.is_behind
    }

    /// Listens at these addresses, and at no others.
    pub(super) async fn set_listen_addresses(
        &mut self,
        server: &Arc<DnsServer>,
        wanted: &[IpNetwork],
    ) {
        let gone = self
            .served
            .extract_if(|address, _| !wanted.contains(address));
        for (_, (_, mut serving)) in gone.collect::<Vec<_>>() {
            // The address may come back at once, with another prefix, and systemd has its sockets too.
            serving.tasks.shutdown().await;
            drop(serving);
            tokio::time::sleep(SYSTEMD_FD_CLOSE_DELAY).await;
        }
        if self.served.is_empty() && (wanted.is_empty() || self.refused.is_empty()) {
            self.create_or_drop_redirect_table(!wanted.is_empty());
        }
        self.refused.clear();
        let mut new = Vec::new();
        for &address in wanted {
            if self.served.contains_key(&address) {
                continue;
            }
            match self.start_listener(server, address) {
                Ok(served) => {
                    self.served.insert(address, served);
                    new.push(address);
                }
                Err(error) => self
                    .refused
                    .push(listen_failure_warning(port_53_address(address), error)),
            }
        }
        replace_active_warnings("bridges", self.refused.clone())
            .inspect(|text| tracing::warn!("{text}"));
        close_unused_inherited_sockets("h");
        self.update_redirect_table(server);
        for address in new {
            tracing::info!(at = %port_53_address(address), "DNS is answered");
        }
    }

    fn create_or_drop_redirect_table(&mut self, is_needed: bool) {
        if !is_needed {
            self.redirect = None;
        } else if self.redirect.is_none() {
            let made = DnsRedirectTable::create_or_inherit(&crate::build_probe_query());
            if let Err(error) = &made {
                tracing::warn!(%error, "cannot redirect queries, so the DNS server needs port 53 for itself");
            }
            self.redirect = made.ok();
        }
    }

    fn start_listener(
        &self,
        server: &Arc<DnsServer>,
        address: IpNetwork,
    ) -> io::Result<(u16, ListenerHandle)> {
        let own = match self.redirect {
            Some(_) => bind_sockets(address.ip(), NETPIPE_DNS_PORT).ok(),
            None => None,
        };
        let (port, sockets) = match own {
            Some(both) => (NETPIPE_DNS_PORT, both),
            None => (DNS_PORT, bind_sockets(address.ip(), DNS_PORT)?),
        };
        let place = ListenerNetns::Host;
        Ok((
            port,
            server.spawn_listener(sockets, ListenerNetnsAndAddress { place, address })?,
        ))
    }

    /// Tells the kernel netpipe's addresses, and those of the containers that ask there.
    pub(super) fn update_redirect_table(&mut self, server: &DnsServer) {
        let Some(redirect) = &mut self.redirect else {
            return;
        };
        let mut wanted = RedirectedServerAndClientIps::default();
        for (address, _) in self
            .served
            .iter()
            .filter(|(_, (port, _))| *port == NETPIPE_DNS_PORT)
        {
            let names = server.names.read_lock();
            let near = names
                .plain
                .local_client_addresses()
                .filter(|client| address.contains(*client));
            wanted
                .askers
                .extend(near.map(|client| (client, address.ip())));
            wanted.servers.insert(address.ip());
        }
        let what = "cannot redirect DNS queries";
        let done = redirect.write_addresses(wanted);
        self.is_behind = done.is_err();
        raise_or_clear_failure_warning(what, done.err(), RESTART_HINT)
            .inspect(|text| tracing::warn!("{text}"));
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

fn bind_sockets(address: IpAddr, port: u16) -> io::Result<UdpAndTcpSockets> {
    UdpAndTcpSockets::inherit_or_bind(
        &format!("h{address}/{port}"),
        SocketAddr::new(address, port),
    )
}
