//! Steps whose result servers and routers decide.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use crate::Executor;
use crate::announce::LONGEST_LEARNING;
use crate::recorded_lease::as_given;
use crate::refusal::absent_is_done;
use netpipe_base::{Context as _, Error, Kind, Result, now};
use netpipe_plan::Side;
use netpipe_plan::dhcp_step::{Client, DhcpStep, Following, Question, from_hex};
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::dhcp::{self, Asking, Given, Given4, Held4};
use netpipe_sys::dhcp6::{self, Asking6, Held6};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::router::{self, Made};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{addr, dhcp_keep, neighbour, route, sysctl};

/// The least that is left of a lease that is kept: it must outlast the question and the probe.
const LEAST_LEFT: Duration = dhcp::BRIEF.saturating_add(Duration::from_secs(3));

/// The result of a question that may stay without an answer.
#[derive(Debug)]
pub enum Unanswered {
    /// The recorded lease is among what was given.
    Kept(Box<Lease>),
    Without(Error),
}

impl Executor<'_> {
    pub(super) fn dhcp(&mut self, step: &DhcpStep) -> Result<bool> {
        match step {
            DhcpStep::Ask(question) => self.ask(question),
            DhcpStep::Forget(question) => self.forget(question),
            DhcpStep::Release(held) => {
                let (client, lease) = &**held;
                let is_far = lease.server.is_some_and(|ip| !lease.address.contains(ip));
                let router = match lease.routers.first().filter(|_| is_far) {
                    Some(IpAddr::V4(router)) => Some(*router),
                    _ => None,
                };
                let held = held4(lease).map(|held| Held::V4(held, router));
                self.give_back(client, held.or_else(|| held6(lease).map(Held::V6)))
            }
            DhcpStep::Follow(following) => self.follow(following),
            DhcpStep::Ignore(following) => self.ignore(&following.dev),
            DhcpStep::SetAddress(address) => {
                let (dev, ip) = (&address.dev, address.ip);
                let (valid, preferred) = (address.valid, address.preferred);
                self.with_link(Side::Target, dev, |netlink, index| {
                    addr::add_for(netlink, index, ip, valid, preferred, address.kept)
                })?
                .or_failed(|| format!("cannot give `{dev}` the address {ip}"))
                .map(|()| true)
            }
        }
    }

    pub fn given(&self) -> Vec<Given> {
        self.given.clone()
    }

    pub fn take_unanswered(&mut self) -> Vec<Unanswered> {
        std::mem::take(&mut self.unanswered)
    }

    /// Takes something for given that a server gave by itself.
    pub fn take(&mut self, given: Given) {
        self.given.push(given);
    }

    pub fn host(&mut self) -> &mut NetlinkSocket {
        self.host
    }

    fn link_of(&mut self, side: Side, dev: &IfName) -> Result<u32> {
        self.index(side, dev)?
            .or_failed(|| format!("cannot look up the link `{dev}`"))
    }

    /// Returns whether a server gave something, which a rollback gives back.
    fn ask(&mut self, question: &Question) -> Result<bool> {
        let end = self.await_port(question)?;
        self.patient_until = Some(end);
        let lasts = |lease: &&Lease| u64::from(lease.left(now())) > LEAST_LEFT.as_secs();
        let kept = question
            .before
            .iter()
            .filter(|_| question.keeps)
            .find(lasts);
        let kept = kept.and_then(|lease| Some((lease.clone(), as_given(lease)?)));
        let given = match question.kind {
            LeaseKind::Dhcp => self.ask_dhcp(question, end, kept.is_some()),
            LeaseKind::Dhcp6 => self.ask_dhcp6(question, end, kept.is_some()),
            LeaseKind::Slaac => self
                .ask_routers(question, end)
                .map(Given::Routers)
                .map(Some),
        };
        match (given, kept) {
            (Ok(None), Some((lease, given))) => {
                self.given.push(given);
                self.unanswered.push(Unanswered::Kept(Box::new(lease)));
            }
            (Err(error), _)
                if question.optional && !matches!(error.kind(), Kind::Interrupted(_)) =>
            {
                self.unanswered.push(Unanswered::Without(error));
            }
            (given, _) => {
                self.given.extend(given?);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until questions get through. Gives the time until which answers are waited for.
    fn await_port(&mut self, question: &Question) -> Result<Instant> {
        let start = Instant::now();
        let patience = Duration::from_secs(question.seconds.into());
        let Some(port) = &question.port else {
            return Ok(start + patience);
        };
        let longest = match question.limited {
            true => patience,
            false => LONGEST_LEARNING,
        };
        if !self.forwards_by(port, start + longest)? {
            let seconds = longest.as_secs();
            let why = format!("the bridge port `{port}` does not forward after {seconds} s");
            return Err(Error::failed(why)
                .hint("see `bridge -d link`: the spanning tree takes twice the forward delay")
                .hint("pass a longer --dhcp-timeout, or none"));
        }
        let from = match question.limited {
            true => start,
            false => Instant::now(),
        };
        Ok(from + patience)
    }

    fn ask_dhcp(
        &mut self,
        question: &Question,
        end: Instant,
        is_brief: bool,
    ) -> Result<Option<Given>> {
        let (client, interrupt) = (&question.client, self.interrupt);
        let known = question.before.as_ref().and_then(held4);
        let mut before = known.map(|held| held.address);
        if let Some(held) = known.filter(|_| client.by_nic.is_none())
            && self.has(client, held.address.into())?
        {
            // A client that has the address renews it; one that had it requests it (RFC 2131
            // section 4.3.2).
            let renew = |asking: &Asking| dhcp_keep::renew(asking, &held, interrupt);
            if let Some(given) = self.by_client(client, renew)? {
                return Ok(Some(Given::V4(given)));
            }
            before = None;
        }
        // A renewal that failed may have been refused, and a refused lease is not kept.
        let is_brief = is_brief && before.is_some();
        let given = self.by_client(client, |asking| {
            dhcp::ask(asking, before, left_until(end), is_brief, interrupt)
        })?;
        Ok(given.map(Given::V4))
    }

    /// Does something where the client sends.
    fn by_client<T: Send>(
        &mut self,
        client: &Client,
        work: impl FnOnce(&Asking) -> Result<T> + Send,
    ) -> Result<T> {
        let (side, dev) = client.side();
        let asking = asking(client, dev, self.link_of(side, dev)?);
        match side {
            Side::Host => work(&asking),
            Side::Target => self.netns()?.run(|| work(&asking))?,
        }
    }

    /// Whether the client's link has an address.
    fn has(&mut self, client: &Client, ip: IpAddr) -> Result<bool> {
        let cannot = || format!("cannot read the addresses of `{}`", client.dev);
        let own = self.link_of(Side::Target, &client.dev)?;
        let held = addr::list(self.netlink(Side::Target)?).or_failed(cannot)?;
        Ok(held
            .iter()
            .any(|held| held.link == own && held.ip.ip() == ip))
    }

    /// Another host that answers for an address from a server. An address that the link already has
    /// was checked before.
    pub fn other_holder(&mut self, client: &Client, ip: IpAddr) -> Result<Option<Mac>> {
        if self.has(client, ip)? {
            return Ok(None);
        }
        let interrupt = self.interrupt;
        let answers = self.by_client(client, |asking| {
            neighbour::probe(asking.by(), &[ip], interrupt)
        })?;
        self.spent.extend(answers.spent);
        // The previous link has the same MAC, and still answers until its namespace is deleted.
        let mut others = answers.macs.into_iter().filter(|mac| *mac != client.mac);
        Ok(others.next())
    }

    /// Refuses what a DHCPv4 server gave, and asks for something else after a pause, for as long
    /// as there was to ask for the first.
    ///
    /// # Errors
    /// If nothing else is given in time; what was refused need not be given back then.
    pub fn ask_another(
        &mut self,
        question: &Question,
        refused: &Given4,
        pause: Duration,
    ) -> Result<()> {
        let is_refused = |given: &Given| matches!(given, Given::V4(given) if given == refused);
        self.given.retain(|given| !is_refused(given));
        self.by_client(&question.client, |asking| dhcp::decline(asking, refused))?;
        let patience = Duration::from_secs(question.seconds.into());
        let end = *self
            .patient_until
            .get_or_insert_with(|| Instant::now() + patience);
        self.interrupt.pause(pause.min(left_until(end)))?;
        let given = self.ask_dhcp(question, end, false)?;
        self.given.extend(given);
        Ok(())
    }

    fn ask_dhcp6(
        &mut self,
        question: &Question,
        end: Instant,
        is_brief: bool,
    ) -> Result<Option<Given>> {
        let (client, interrupt) = (&question.client, self.interrupt);
        let link = self.link_of(Side::Target, &client.dev)?;
        self.netns()?.run(|| {
            let source = router::await_link_local(link, end, interrupt)?;
            // A DHCPv6 server names neither the subnet of the link nor its routers.
            router::solicit(link, source);
            let asking = asking6(client, link, source);
            let left = left_until(end).max(Duration::from_secs(1));
            Ok(dhcp6::ask(&asking, left, is_brief, interrupt)?.map(Given::V6))
        })?
    }

    fn ask_routers(&mut self, question: &Question, end: Instant) -> Result<Vec<Made>> {
        let (dev, interrupt) = (&question.client.dev, self.interrupt);
        let link = self.link_of(Side::Target, dev)?;
        let made = self.netns()?.run(|| {
            let source = router::await_link_local(link, end, interrupt)?;
            router::await_made(link, source, end, interrupt)
        })??;
        if !made.is_empty() {
            return Ok(made);
        }
        let seconds = question.seconds;
        let silent =
            format!("no router advertised a prefix for addresses on `{dev}` in {seconds} s");
        Err(Error::failed(silent)
            .hint("check that a router serves that link, or pass --dhcp-timeout to wait longer"))
    }

    fn forget(&mut self, question: &Question) -> Result<bool> {
        let held = |given: &Given| match (given, question.kind) {
            (Given::V4(given), LeaseKind::Dhcp) => {
                let apart = u32::from(given.address) ^ u32::from(given.server);
                let is_far = apart & u32::from(given.mask) != 0;
                let router = given.routers.first().filter(|_| is_far);
                Some(Held::V4(Held4::from(given), router.copied()))
            }
            (Given::V6(given), LeaseKind::Dhcp6) => Some(Held::V6(Held6 {
                address: given.address,
                server: given.server.clone(),
                left: (1, 2, 3),
            })),
            _ => None,
        };
        let found = self.given.iter().find_map(held);
        self.give_back(&question.client, found)
    }

    fn give_back(&mut self, client: &Client, held: Option<Held>) -> Result<bool> {
        let Some(held) = held else { return Ok(false) };
        let Ok(link) = self.index(Side::Target, &client.dev)? else {
            // Nobody can be told by a link that is gone; the server takes it back in time.
            return Ok(false);
        };
        let next = match &held {
            Held::V4(held, router) => self.next_hop(link, held.server, *router)?,
            Held::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        self.netns()?.run(|| match &held {
            Held::V4(held, _) => dhcp::release(&asking(client, &client.dev, link), held, next),
            Held::V6(held) => {
                let end = Instant::now() + Duration::from_secs(2);
                let uninterrupted = Interrupt::default();
                let source = router::await_link_local(link, end, &uninterrupted)?;
                dhcp6::release(&asking6(client, link, source), held)
            }
        })??;
        Ok(true)
    }

    /// The next hop for packets to a server through a link: the gateway of the target's route
    /// there, or the server itself. On a link without such a route, the router that the server
    /// named.
    fn next_hop(&mut self, link: u32, to: Ipv4Addr, router: Option<Ipv4Addr>) -> Result<Ipv4Addr> {
        let cannot = || "cannot read the routes of the target".to_owned();
        let routes = route::list(self.netlink(Side::Target)?).or_failed(cannot)?;
        let there = routes
            .iter()
            .filter(|route| route.link == link && route.destination.contains(to.into()));
        let best = there.max_by_key(|route| (route.destination.prefix(), Reverse(route.metric)));
        Ok(match best.map(|route| route.gateway) {
            Some(Some(IpAddr::V4(gateway))) => gateway,
            Some(_) => to,
            None => router.unwrap_or(to),
        })
    }

    fn follow(&mut self, following: &Following) -> Result<bool> {
        let dev = &following.dev;
        let settings = following.settings();
        self.netns()?.run(|| {
            for (key, value) in &settings {
                let key = format!("net/ipv6/conf/{dev}/{key}");
                sysctl::set(&key, value).or_failed(|| format!("cannot set `{key}`"))?;
            }
            Ok(true)
        })?
    }

    /// Deletes what the link has of routers, once it listens to them no more.
    fn ignore(&mut self, dev: &IfName) -> Result<bool> {
        let key = format!("net/ipv6/conf/{dev}/accept_ra");
        let there = self
            .netns()?
            .run(|| sysctl::get(&key).is_some().then(|| sysctl::set(&key, "0")))?;
        let Some(done) = there else { return Ok(false) };
        done.or_failed(|| format!("cannot set `{key}`"))?;
        let Ok(index) = self.index(Side::Target, dev)? else {
            return Ok(false);
        };
        let cannot = || format!("cannot remove the router settings of `{dev}`");
        let netlink = self.netlink(Side::Target)?;
        let all = addr::list(netlink).or_failed(cannot)?;
        let made = all
            .iter()
            .filter(|address| address.link == index && address.temporary && address.ip.is_ipv6());
        for address in made {
            absent_is_done(addr::delete(netlink, index, address.ip)).or_failed(cannot)?;
        }
        let routes = route::list(netlink).or_failed(cannot)?;
        // RTPROT_RA in linux/rtnetlink.h.
        let of_routers = |route: &&route::Route| route.link == index && route.protocol == 9;
        for route in routes.iter().filter(of_routers) {
            absent_is_done(route::delete(netlink, route)).or_failed(cannot)?;
        }
        Ok(true)
    }
}

enum Held {
    /// And the router that its server named, if that is behind one.
    V4(Held4, Option<Ipv4Addr>),
    V6(Held6),
}

/// Until a lease is to be renewed, rebound, and over, in seconds from now.
fn left(lease: &Lease) -> (u32, u32, u32) {
    let at = now();
    let of = |length| lease.left_of(length, at);
    (of(lease.renew), of(lease.rebind), of(lease.seconds))
}

pub fn held4(lease: &Lease) -> Option<Held4> {
    let (IpAddr::V4(address), Some(IpAddr::V4(server))) = (lease.address.ip(), lease.server) else {
        return None;
    };
    let left = left(lease);
    Some(Held4 {
        address,
        server,
        left,
    })
}

pub fn held6(lease: &Lease) -> Option<Held6> {
    let IpAddr::V6(address) = lease.address.ip() else {
        return None;
    };
    Some(Held6 {
        address,
        server: lease.server_id.as_deref().and_then(from_hex)?,
        left: left(lease),
    })
}

fn left_until(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now())
}

pub fn asking(client: &Client, dev: &IfName, link: u32) -> Asking {
    Asking {
        dev: dev.clone(),
        link,
        mac: client.mac,
        id: client.id.clone(),
        hostname: client.hostname.as_ref().map(ToString::to_string),
    }
}

pub fn asking6(client: &Client, link: u32, source: std::net::Ipv6Addr) -> Asking6<'_> {
    Asking6 {
        dev: &client.dev,
        link,
        source,
        duid: u128::from_be_bytes(client.duid),
        iaid: client.iaid,
    }
}
