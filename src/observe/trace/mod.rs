//! The way from one container, host or address to another, and where it ends.
//!
//! First the way is walked by what the kernel knows of it: interfaces, ports, VLANs, routes. Then packets
//! are sent, and counters tell which rule has stopped them.

mod bridged;
mod end;
mod far;
mod measured;
mod routed;

use std::net::IpAddr;

use serde::Serialize;

use crate::error::Result;
use crate::ops::Context;
use crate::ops::attachment::check;
use crate::spec::Target;
use end::{End, Leaving};

/// Something that one can trace from or to.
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
    /// What the packets pass, in order.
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

/// Where the way ends.
#[derive(Debug, Clone, Serialize)]
pub struct Stop {
    pub at: String,
    pub why: String,
    /// What was measured, if anything had to be.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    /// The command that helps.
    pub hint: String,
    /// Whether that is right although an end is not as it is recorded.
    #[serde(skip)]
    is_apart: bool,
}

impl Stop {
    fn new(at: impl Into<String>, why: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            at: at.into(),
            why: why.into(),
            proof: None,
            hint: hint.into(),
            is_apart: false,
        }
    }

    /// The cause has nothing to do with how the ends are connected.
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

/// What is known of the way so far.
struct Walk<'a> {
    ctx: &'a Context,
    from: &'a End,
    /// Where the address is, if that is on this host.
    to: Option<&'a End>,
    /// The host where it is, if the records know one.
    far: Option<String>,
    address: IpAddr,
    hops: Vec<Hop>,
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
    /// An address of one's own is not looked for elsewhere.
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

    /// Where an end is not as it is recorded, that is to be mended first.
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

    /// Follows the way by what is configured; gives the first thing that stops every packet.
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

    /// The other side has to know where to answer.
    fn way_back(&self, leaving: &Leaving) -> Option<Stop> {
        let (to, source) = (self.to?, leaving.source?);
        let stop = to.leave(source, Some(self.from)).err()?;
        let why = format!("answers do not come back: {}", stop.why);
        Some(Stop { why, ..stop })
    }
}
