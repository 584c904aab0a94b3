//! Traces the path from one container, host or address to another, and finds where it is blocked.
//!
//! The trace first follows the kernel's configuration: interfaces, ports, VLANs and routes. Then it
//! sends probes, and counters show which rule dropped them.

mod bridged;
mod end;
mod far;
mod filtered;
mod measured;
mod routed;

use std::net::IpAddr;

use serde::Serialize;

use crate::error::Result;
use crate::ops::Context;
use crate::ops::attachment::check;
use crate::spec::Target;
use crate::sys::firewall::Flow;
use end::{End, Leaving};

/// The source or destination of a trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Spot {
    /// This host itself.
    Host,
    Target(Target),
    Address(IpAddr),
}

#[derive(Debug, Serialize)]
pub struct Trace {
    pub from: String,
    pub to: String,
    pub source: Option<IpAddr>,
    pub address: IpAddr,
    pub reached: bool,
    /// The hops, in order.
    pub way: Vec<Hop>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<Stop>,
}

#[derive(Debug, Clone, Serialize)]
pub struct Hop {
    /// A container, this host or another one.
    pub at: String,
    pub link: String,
    pub detail: String,
}

/// Where and why packets stop.
#[derive(Debug, Clone, Serialize)]
pub struct Stop {
    pub at: String,
    pub why: String,
    /// The measurement that confirms it, if one was needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    /// A command that fixes it.
    pub hint: String,
    /// Whether the hint applies even if an end has drifted from its record.
    #[serde(skip)]
    is_apart: bool,
    /// Whether a firewall stops all that it does not allow, so that no single rule is to blame.
    #[serde(skip)]
    is_default: bool,
}

impl Stop {
    fn new(at: impl Into<String>, why: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            at: at.into(),
            why: why.into(),
            proof: None,
            hint: hint.into(),
            is_apart: false,
            is_default: false,
        }
    }

    /// Marks the cause as independent of how the ends are attached.
    fn apart(self) -> Self {
        Self {
            is_apart: true,
            ..self
        }
    }

    fn proven(self, proof: impl Into<String>) -> Self {
        Self {
            proof: Some(proof.into()),
            ..self
        }
    }
}

/// The path found so far.
struct Walk<'a> {
    ctx: &'a Context,
    from: &'a End,
    /// The destination, if it is on this host.
    to: Option<&'a End>,
    /// The destination's host, if the records name another one.
    far: Option<String>,
    address: IpAddr,
    hops: Vec<Hop>,
    /// The packets as the host's firewall sees them, if it does.
    flow: Option<Flow>,
}

impl Walk<'_> {
    fn passes(&mut self, at: &str, link: &str, detail: impl Into<String>) {
        self.hops.push(Hop {
            at: at.to_owned(),
            link: link.to_owned(),
            detail: detail.into(),
        });
    }
}

pub fn trace(ctx: &Context, from: &Spot, to: &Spot, port: Option<u16>) -> Result<Trace> {
    let from = End::find(ctx, from)?;
    let found = far::destination(ctx, to, &from)?;
    let mut walk = Walk {
        ctx,
        from: &from,
        to: found.end.as_ref(),
        far: found.host,
        address: found.address,
        hops: Vec::new(),
        flow: None,
    };
    let own = from.link_with(found.address).map(|link| link.name.clone());
    let (source, stop) = match from.leave(found.address, walk.to) {
        _ if let Some(link) = own => (Some(found.address), walk.stays(&link, port)?),
        Err(stop) => (None, Some(stop)),
        Ok(leaving) => {
            let expected = walk.walk(&leaving)?;
            let stop = measured::judge(&walk, &leaving, expected, port)?;
            (leaving.source, stop)
        }
    };
    let stop = stop.map(|stop| walk.with_repair(stop));
    if let (Some(stop), Some(last)) = (&stop, walk.hops.last())
        && last.at == found.name
        && stop.at != found.name
        && walk.hops.len() > 1
    {
        walk.hops.pop();
    }
    Ok(Trace {
        from: from.name.clone(),
        to: found.name,
        source,
        address: found.address,
        reached: stop.is_none(),
        way: walk.hops,
        stop,
    })
}

impl Walk<'_> {
    /// Traces to one of the source's own addresses, which never leaves the namespace.
    fn stays(&mut self, link: &str, port: Option<u16>) -> Result<Option<Stop>> {
        let (name, address) = (&self.from.name, self.address);
        self.hops.push(Hop {
            at: name.clone(),
            link: link.to_owned(),
            detail: address.to_string(),
        });
        // Containers may share a namespace, with each other or with the host.
        let is_elsewhere = |to: &&End| !to.netns.is_same(&self.from.netns);
        let Some(to) = self.to.filter(is_elsewhere) else {
            return port.map_or(Ok(None), |port| measured::listens(self, port));
        };
        let why = format!("it has the address {address} of `{}` itself", to.name);
        let hint = format!("give one of them another address; see {name} in: netpipe ip list");
        Ok(Some(Stop::new(name, why, hint).apart()))
    }

    /// Suggests a repair first if an end has drifted from its record.
    fn with_repair(&self, stop: Stop) -> Stop {
        let ends = [Some(self.from), self.to].into_iter().flatten();
        let differs = |end: &&End| {
            let target = end.name.parse().ok().filter(|_| !end.is_host);
            let checked = target.and_then(|target| check::show(self.ctx, &target, None).ok());
            checked.is_some_and(|all| all.iter().any(|one| !one.drift.is_empty()))
        };
        match ends.filter(|_| !stop.is_apart).find(differs) {
            Some(end) => Stop {
                hint: format!("netpipe check {} --repair", end.name),
                ..stop
            },
            None => stop,
        }
    }

    /// Follows the configured path, and returns the first thing that would stop every packet.
    fn walk(&mut self, leaving: &Leaving) -> Result<Option<Stop>> {
        let from = self.from;
        let source = leaving.source.map(|ip| ip.to_string()).unwrap_or_default();
        self.passes(&from.name, &leaving.link.name, source);
        if let Some(stop) = from.link_stop(&leaving.link) {
            return Ok(Some(stop));
        }
        let stop = match leaving.gateway {
            _ if from.is_host => self.starts_here(leaving)?,
            None => self.bridged(leaving, self.address)?,
            Some(gateway) => self.routed(leaving, gateway)?,
        };
        if stop.is_none() {
            self.arrive();
        }
        Ok(stop.or_else(|| self.way_back(leaving)))
    }

    fn arrive(&mut self) {
        if let Some(to) = self.to {
            let link = to.link_with(self.address).map(|link| link.name.clone());
            self.passes(
                &to.name,
                &link.unwrap_or_default(),
                self.address.to_string(),
            );
        } else if let Some(host) = self.far.clone() {
            self.passes(&host, "", self.address.to_string());
        }
    }

    /// Checks that the destination has a route back to the source.
    fn way_back(&self, leaving: &Leaving) -> Option<Stop> {
        let (to, source) = (self.to?, leaving.source?);
        let stop = to.leave(source, Some(self.from)).err()?;
        let why = format!("answers do not come back: {}", stop.why);
        Some(Stop { why, ..stop })
    }
}
