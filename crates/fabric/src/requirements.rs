//! Checks whether a host could enter a fabric, without changing the host.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::enter::{self, Entered, UnderlayOptions};
use crate::init::{FabricOptions, init};
use crate::{listener, underlay};
use netpipe_base::{Error, Result};
use netpipe_context::records::membership::{Etcd, Membership};
use netpipe_context::{Context, HostOptions};
use netpipe_host::firewall;
use netpipe_registry::fabric::FabricRecord;
use netpipe_spec::{Hex32, listed};
use netpipe_sys::reach::{self, Connection};
use netpipe_sys::signal::Interrupt;

/// The attempts to connect to a manager.
const ATTEMPTS: usize = 3;

/// The settings of a fabric that decide which ports and kernel modules its hosts need. They contain no secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Requirements {
    fabric: FabricRecord,
    etcd: Option<Etcd>,
}

impl Requirements {
    pub fn of(own: &Membership) -> Self {
        let (fabric, etcd) = (own.fabric.clone(), own.etcd.clone());
        Self { fabric, etcd }
    }

    /// Plans a new fabric on this host, at the source address of its route to `peer`, and checks this host. The
    /// listener stands in for the manager while other hosts check that they reach it.
    pub fn plan(ctx: &Context, peer: Option<IpAddr>) -> Result<(Self, TcpListener)> {
        let peer = peer.map(|ip| ip.to_canonical());
        let source = peer.map(|ip| underlay::source_towards(&[ip], ip.is_ipv6()));
        let source = source.transpose()?.flatten();
        let address = source.map_or_else(underlay::first_address, Ok);
        let hint = "first run: netpipe fabric init --advertise ADDRESS";
        let address = address.map_err(|error| error.hint_instead(hint))?;
        let fabric = FabricOptions::default().record(Hex32([0; 32]), address)?;
        let planned = Self { fabric, etcd: None };
        planned.check_at(ctx, address)?;
        let listener = listener::bind(address, planned.fabric.control_port)?;
        Ok((planned, listener))
    }

    /// Creates the planned fabric.
    pub fn create(&self, options: &HostOptions, interrupt: &Interrupt) -> Result<Entered> {
        // A host may replace an address that it has chosen, but not one that it was given.
        let usual = underlay::first_address().ok();
        let planned = self.fabric.managers.first().copied();
        let asked = UnderlayOptions {
            advertise: planned.filter(|_| planned != usual),
            ..UnderlayOptions::default()
        };
        init(options, FabricOptions::default(), asked, interrupt)
    }

    /// Checks this host's kernel and ports, and warns about its firewall.
    pub fn check_host(&self, ctx: &Context) -> Result<()> {
        let managers = &self.fabric.managers;
        let ipv6 = managers.iter().any(IpAddr::is_ipv6);
        let local = underlay::source_towards(managers, ipv6)?;
        self.check_at(ctx, local.ok_or_else(|| self.unreachable())?)
    }

    fn check_at(&self, ctx: &Context, local: IpAddr) -> Result<()> {
        let mtu = underlay::link_mtu(local)?;
        let own = Membership {
            etcd: self.etcd.clone(),
            ..Membership::new(self.fabric.clone(), &ctx.host, local, mtu)
        };
        enter::vtep(ctx, &own)?;
        let mut joined = ctx.clone();
        joined.membership = Some(Arc::new(own));
        firewall::warn(&joined, |survey| survey.fabric());
        Ok(())
    }

    /// Checks that this host reaches a manager.
    pub fn check_managers(&self) -> Result<()> {
        let accepts = |ip: &IpAddr| {
            reach::connect(SocketAddr::new(*ip, self.fabric.control_port)) == Connection::Accepted
        };
        let is_reached = (0..ATTEMPTS).any(|_| self.fabric.managers.iter().any(accepts));
        is_reached.then_some(()).ok_or_else(|| self.unreachable())
    }

    fn unreachable(&self) -> Error {
        let (first, last) = (self.fabric.control_port, self.fabric.peer_port());
        let managers = listed(&self.fabric.managers);
        Error::unreachable(format!("it cannot connect to TCP port {first} of the manager at {managers}"))
            .hint(format!("allow TCP ports {first} to {last} between the hosts"))
            .hint("if other hosts reach the manager at another address, run there: netpipe fabric init --advertise ADDRESS")
    }
}
