//! The sockets of the DNS server on the host. It listens at a port of its own, to which the kernel brings the
//! questions for port 53; where that cannot be had, at port 53 itself.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt::Display, io};

use ipnetwork::IpNetwork;

use super::Server;
use super::serve::{At, Place, Serving};
use super::sockets::{FORGETS, Sockets, close_unclaimed};
use netpipe_context::agent::{Problem, set_failure, set_warnings};
use netpipe_exec::dns::port::{DNS, OWN, Redirect, Wanted};

const RESTART: &str = "systemctl restart netpipe-dns";

#[derive(Default)]
pub(super) struct Listeners {
    served: HashMap<IpNetwork, (u16, Serving)>,
    /// The addresses at which the last attempt to listen has failed.
    refused: Vec<Problem>,
    /// None while no address is served, and on a kernel without such tables.
    redirect: Option<Redirect>,
    /// Whether the table lacks a change.
    is_behind: bool,
}

impl Listeners {
    /// Whether something has failed that may work later: another server may end.
    pub(super) fn is_incomplete(&self) -> bool {
        !self.refused.is_empty() || self.is_behind
    }

    /// Listens at these addresses, and at no others.
    pub(super) async fn set(&mut self, server: &Arc<Server>, wanted: &[IpNetwork]) {
        let gone = self
            .served
            .extract_if(|address, _| !wanted.contains(address));
        for (_, (_, mut serving)) in gone.collect::<Vec<_>>() {
            // The address may come back at once, with another prefix, and systemd has its sockets too.
            serving.tasks.shutdown().await;
            drop(serving);
            tokio::time::sleep(FORGETS).await;
        }
        if self.served.is_empty() && (wanted.is_empty() || self.refused.is_empty()) {
            self.renew_table(!wanted.is_empty());
        }
        self.refused.clear();
        let mut new = Vec::new();
        for &address in wanted {
            if self.served.contains_key(&address) {
                continue;
            }
            match self.listen(server, address) {
                Ok(served) => {
                    self.served.insert(address, served);
                    new.push(address);
                }
                Err(error) => self.refused.push(cannot_serve(at(address), error)),
            }
        }
        set_warnings("bridges", self.refused.clone()).inspect(|text| tracing::warn!("{text}"));
        close_unclaimed("h");
        self.follow_containers(server);
        for address in new {
            tracing::info!(at = %at(address), "DNS is answered");
        }
    }

    fn renew_table(&mut self, is_needed: bool) {
        if !is_needed {
            self.redirect = None;
        } else if self.redirect.is_none() {
            let made = Redirect::create(&crate::asks_itself());
            if let Err(error) = &made {
                tracing::warn!(%error, "cannot redirect queries, so the DNS server needs port 53 for itself");
            }
            self.redirect = made.ok();
        }
    }

    fn listen(&self, server: &Arc<Server>, address: IpNetwork) -> io::Result<(u16, Serving)> {
        let own = match self.redirect {
            Some(_) => bind(address.ip(), OWN).ok(),
            None => None,
        };
        let (port, sockets) = match own {
            Some(both) => (OWN, both),
            None => (DNS, bind(address.ip(), DNS)?),
        };
        let place = Place::Host;
        Ok((port, server.serve(sockets, At { place, address })?))
    }

    /// Tells the kernel netpipe's addresses, and those of the containers that ask there.
    pub(super) fn follow_containers(&mut self, server: &Server) {
        let Some(redirect) = &mut self.redirect else {
            return;
        };
        let mut wanted = Wanted::default();
        for (address, _) in self.served.iter().filter(|(_, (port, _))| *port == OWN) {
            let names = server.names.read();
            let near = names
                .plain
                .clients()
                .filter(|client| address.contains(*client));
            wanted
                .askers
                .extend(near.map(|client| (client, address.ip())));
            wanted.servers.insert(address.ip());
        }
        let (what, done) = ("cannot redirect DNS queries", redirect.set(wanted));
        self.is_behind = done.is_err();
        set_failure(what, done.err(), RESTART).inspect(|text| tracing::warn!("{text}"));
    }
}

pub(super) fn cannot_serve(name: impl Display, error: impl Display) -> Problem {
    let detail = format!("cannot serve DNS at {name}: {error}");
    Problem::new("dns", name, detail, "stop any other DNS server there")
}

fn at(address: IpNetwork) -> SocketAddr {
    SocketAddr::new(address.ip(), DNS)
}

fn bind(address: IpAddr, port: u16) -> io::Result<Sockets> {
    Sockets::bind(
        &format!("h{address}/{port}"),
        SocketAddr::new(address, port),
    )
}
