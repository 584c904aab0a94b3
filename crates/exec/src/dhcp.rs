//! Steps whose result servers and routers decide.

use std::cmp::Reverse;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use crate::Executor;
use crate::announce::STP_FORWARDING_TIMEOUT;
use crate::kernel_error::ignore_not_found;
use crate::recorded_lease::lease_to_server_reply;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, unix_now_secs};
use netpipe_plan::NetnsSide;
use netpipe_plan::step::dhcp_step::{
    AcceptRaConfig, DhcpClientIdentity, DhcpOrSlaacRequest, DhcpStep, parse_colon_hex,
};
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_spec::{IfName, Mac};
use netpipe_sys::dhcp::{self, Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease, DhcpOrSlaacResult};
use netpipe_sys::dhcp6::{self, Dhcp6Binding, Dhcp6ClientConfig};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::slaac::{self, SlaacAddress};
use netpipe_sys::{addr, arp_probe, dhcp_renewal, route, sysctl};

/// The least that is left of a lease that is kept: it must outlast the question and the probe.
const MIN_LEASE_TIME_LEFT: Duration =
    dhcp::SERVER_SILENCE_TIMEOUT.saturating_add(Duration::from_secs(3));

/// The result of a question that may stay without an answer.
#[derive(Debug)]
pub enum KeptLeaseOrNoReplyError {
    /// The recorded lease is among what was given.
    Kept(Box<AddressLease>),
    Without(Error),
}

impl Executor<'_> {
    pub(super) fn apply_dhcp_step(&mut self, step: &DhcpStep) -> Result<bool> {
        match step {
            DhcpStep::Ask(question) => self.request_lease(question),
            DhcpStep::Forget(question) => self.release_acquired_lease(question),
            DhcpStep::Release(held) => {
                let (client, lease) = &**held;
                let is_far = lease.server.is_some_and(|ip| !lease.address.contains(ip));
                let router = match lease.routers.first().filter(|_| is_far) {
                    Some(IpAddr::V4(router)) => Some(*router),
                    _ => None,
                };
                let held =
                    lease_to_dhcp4_binding(lease).map(|held| LeaseToRelease::V4(held, router));
                self.send_lease_release(
                    client,
                    held.or_else(|| lease_to_dhcp6_binding(lease).map(LeaseToRelease::V6)),
                )
            }
            DhcpStep::Follow(following) => self.enable_accept_ra(following),
            DhcpStep::Ignore(following) => self.disable_ra_and_flush_slaac(&following.dev),
            DhcpStep::SetAddress(address) => {
                let dev = &address.dev;
                let ip = address.ip;
                let valid = address.valid;
                let preferred = address.preferred;
                self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, index| {
                    addr::add_with_lifetimes(netlink, index, ip, valid, preferred, address.kept)
                })?
                .or_fail_with(|| format!("cannot give `{dev}` the address {ip}"))
                .map(|()| true)
            }
        }
    }

    pub fn acquired_leases(&self) -> Vec<DhcpOrSlaacResult> {
        self.given.clone()
    }

    pub fn take_unanswered_requests(&mut self) -> Vec<KeptLeaseOrNoReplyError> {
        std::mem::take(&mut self.unanswered)
    }

    /// Takes something for given that a server gave by itself.
    pub fn add_acquired_lease(&mut self, given: DhcpOrSlaacResult) {
        self.given.push(given);
    }

    pub fn host_netlink(&mut self) -> &mut NetlinkSocket {
        self.host
    }

    fn require_ifindex(&mut self, side: NetnsSide, dev: &IfName) -> Result<u32> {
        self.cached_ifindex(side, dev)?
            .or_fail_with(|| format!("cannot look up the link `{dev}`"))
    }

    /// Returns whether a server gave something, which a rollback gives back.
    fn request_lease(&mut self, question: &DhcpOrSlaacRequest) -> Result<bool> {
        let end = self.wait_for_port_and_get_deadline(question)?;
        self.patient_until = Some(end);
        let lasts = |lease: &&AddressLease| {
            u64::from(lease.remaining_secs(unix_now_secs())) > MIN_LEASE_TIME_LEFT.as_secs()
        };
        let kept = question
            .before
            .iter()
            .filter(|_| question.keeps)
            .find(lasts);
        let kept = kept.and_then(|lease| Some((lease.clone(), lease_to_server_reply(lease)?)));
        let given = match question.kind {
            LeaseKind::Dhcp => self.request_dhcp4_lease(question, end, kept.is_some()),
            LeaseKind::Dhcp6 => self.request_dhcp6_lease(question, end, kept.is_some()),
            LeaseKind::Slaac => self
                .solicit_slaac_addresses(question, end)
                .map(DhcpOrSlaacResult::Routers)
                .map(Some),
        };
        match (given, kept) {
            (Ok(None), Some((lease, given))) => {
                self.given.push(given);
                self.unanswered
                    .push(KeptLeaseOrNoReplyError::Kept(Box::new(lease)));
            }
            (Err(error), _)
                if question.optional && !matches!(error.kind(), ErrorKind::Interrupted(_)) =>
            {
                self.unanswered
                    .push(KeptLeaseOrNoReplyError::Without(error));
            }
            (given, _) => {
                self.given.extend(given?);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until questions get through. Gives the time until which answers are waited for.
    fn wait_for_port_and_get_deadline(&mut self, question: &DhcpOrSlaacRequest) -> Result<Instant> {
        let start = Instant::now();
        let patience = Duration::from_secs(question.seconds.into());
        let Some(port) = &question.port else {
            return Ok(start + patience);
        };
        let longest = if question.limited {
            patience
        } else {
            STP_FORWARDING_TIMEOUT
        };
        if !self.wait_for_forwarding_until(port, start + longest)? {
            let seconds = longest.as_secs();
            let why = format!("the bridge port `{port}` does not forward after {seconds} s");
            return Err(Error::failed(why)
                .with_hint("see `bridge -d link`: the spanning tree takes twice the forward delay")
                .with_hint("pass a longer --dhcp-timeout, or none"));
        }
        let from = if question.limited {
            start
        } else {
            Instant::now()
        };
        Ok(from + patience)
    }

    fn request_dhcp4_lease(
        &mut self,
        question: &DhcpOrSlaacRequest,
        end: Instant,
        is_brief: bool,
    ) -> Result<Option<DhcpOrSlaacResult>> {
        let client = &question.client;
        let interrupt = self.interrupt;
        let known = question.before.as_ref().and_then(lease_to_dhcp4_binding);
        let mut before = known.map(|held| held.address);
        if let Some(held) = known.filter(|_| client.by_nic.is_none())
            && self.client_link_has_ip(client, held.address.into())?
        {
            // A client that has the address renews it; one that had it requests it (RFC 2131
            // section 4.3.2).
            let renew = |client_config: &Dhcp4ClientConfig| {
                dhcp_renewal::renew_lease_now(client_config, &held, interrupt)
            };
            if let Some(given) = self.run_in_client_netns(client, renew)? {
                return Ok(Some(DhcpOrSlaacResult::V4(given)));
            }
            before = None;
        }
        // A renewal that failed may have been refused, and a refused lease is not kept.
        let is_brief = is_brief && before.is_some();
        let given = self.run_in_client_netns(client, |asking| {
            dhcp::request_lease(asking, before, duration_until(end), is_brief, interrupt)
        })?;
        Ok(given.map(DhcpOrSlaacResult::V4))
    }

    /// Does something where the client sends.
    fn run_in_client_netns<T: Send>(
        &mut self,
        client: &DhcpClientIdentity,
        work: impl FnOnce(&Dhcp4ClientConfig) -> Result<T> + Send,
    ) -> Result<T> {
        let (side, dev) = client.sending_link();
        let asking = build_dhcp4_client_config(client, dev, self.require_ifindex(side, dev)?);
        match side {
            NetnsSide::Host => work(&asking),
            NetnsSide::Target => self.target_netns()?.run_inside(|| work(&asking))?,
        }
    }

    /// Whether the client's link has an address.
    fn client_link_has_ip(&mut self, client: &DhcpClientIdentity, ip: IpAddr) -> Result<bool> {
        let cannot = || format!("cannot read the addresses of `{}`", client.dev);
        let own = self.require_ifindex(NetnsSide::Target, &client.dev)?;
        let held = addr::list(self.netlink_for_side(NetnsSide::Target)?).or_fail_with(cannot)?;
        Ok(held
            .iter()
            .any(|held| held.link == own && held.ip.ip() == ip))
    }

    /// Another host that answers for an address from a server. An address that the link already has
    /// was checked before.
    pub fn probe_for_ip_conflict(
        &mut self,
        client: &DhcpClientIdentity,
        ip: IpAddr,
    ) -> Result<Option<Mac>> {
        if self.client_link_has_ip(client, ip)? {
            return Ok(None);
        }
        let interrupt = self.interrupt;
        let answers = self.run_in_client_netns(client, |asking| {
            arp_probe::probe_addresses_in_use(asking.probe_source_interface(), &[ip], interrupt)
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
    pub fn decline_and_request_another(
        &mut self,
        question: &DhcpOrSlaacRequest,
        refused: &Dhcp4Lease,
        pause: Duration,
    ) -> Result<()> {
        let is_refused = |given: &DhcpOrSlaacResult| matches!(given, DhcpOrSlaacResult::V4(given) if given == refused);
        self.given.retain(|given| !is_refused(given));
        self.run_in_client_netns(&question.client, |asking| {
            dhcp::send_decline(asking, refused)
        })?;
        let patience = Duration::from_secs(question.seconds.into());
        let end = *self
            .patient_until
            .get_or_insert_with(|| Instant::now() + patience);
        self.interrupt.sleep_for(pause.min(duration_until(end)))?;
        let given = self.request_dhcp4_lease(question, end, false)?;
        self.given.extend(given);
        Ok(())
    }

    fn request_dhcp6_lease(
        &mut self,
        question: &DhcpOrSlaacRequest,
        end: Instant,
        is_brief: bool,
    ) -> Result<Option<DhcpOrSlaacResult>> {
        let client = &question.client;
        let interrupt = self.interrupt;
        let link = self.require_ifindex(NetnsSide::Target, &client.dev)?;
        self.target_netns()?.run_inside(|| {
            let source = slaac::wait_for_link_local_address(link, end, interrupt)?;
            // A DHCPv6 server names neither the subnet of the link nor its routers.
            slaac::solicit_routers_best_effort(link, source);
            let asking = build_dhcp6_client_config(client, link, source);
            let left = duration_until(end).max(Duration::from_secs(1));
            Ok(
                dhcp6::request_lease(&asking, left, is_brief, interrupt)?
                    .map(DhcpOrSlaacResult::V6),
            )
        })?
    }

    fn solicit_slaac_addresses(
        &mut self,
        question: &DhcpOrSlaacRequest,
        end: Instant,
    ) -> Result<Vec<SlaacAddress>> {
        let dev = &question.client.dev;
        let interrupt = self.interrupt;
        let link = self.require_ifindex(NetnsSide::Target, dev)?;
        let made = self.target_netns()?.run_inside(|| {
            let source = slaac::wait_for_link_local_address(link, end, interrupt)?;
            slaac::solicit_and_await_addresses(link, source, end, interrupt)
        })??;
        if !made.is_empty() {
            return Ok(made);
        }
        let seconds = question.seconds;
        let silent =
            format!("no router advertised a prefix for addresses on `{dev}` in {seconds} s");
        Err(Error::failed(silent).with_hint(
            "check that a router serves that link, or pass --dhcp-timeout to wait longer",
        ))
    }

    fn release_acquired_lease(&mut self, question: &DhcpOrSlaacRequest) -> Result<bool> {
        let held = |given: &DhcpOrSlaacResult| match (given, question.kind) {
            (DhcpOrSlaacResult::V4(given), LeaseKind::Dhcp) => {
                let apart = u32::from(given.address) ^ u32::from(given.server);
                let is_far = apart & u32::from(given.mask) != 0;
                let router = given.routers.first().filter(|_| is_far);
                Some(LeaseToRelease::V4(
                    Dhcp4Binding::from(given),
                    router.copied(),
                ))
            }
            (DhcpOrSlaacResult::V6(given), LeaseKind::Dhcp6) => {
                Some(LeaseToRelease::V6(Dhcp6Binding {
                    address: given.address,
                    server: given.server.clone(),
                    left: (1, 2, 3),
                }))
            }
            _ => None,
        };
        let found = self.given.iter().find_map(held);
        self.send_lease_release(&question.client, found)
    }

    fn send_lease_release(
        &mut self,
        client: &DhcpClientIdentity,
        held: Option<LeaseToRelease>,
    ) -> Result<bool> {
        let Some(held) = held else { return Ok(false) };
        let Ok(link) = self.cached_ifindex(NetnsSide::Target, &client.dev)? else {
            // Nobody can be told by a link that is gone; the server takes it back in time.
            return Ok(false);
        };
        let next = match &held {
            LeaseToRelease::V4(held, router) => {
                self.find_next_hop_to_server(link, held.server, *router)?
            }
            LeaseToRelease::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        self.target_netns()?.run_inside(|| match &held {
            LeaseToRelease::V4(held, _) => dhcp::send_release(
                &build_dhcp4_client_config(client, &client.dev, link),
                held,
                next,
            ),
            LeaseToRelease::V6(held) => {
                let end = Instant::now() + Duration::from_secs(2);
                let uninterrupted = Interrupt::default();
                let source = slaac::wait_for_link_local_address(link, end, &uninterrupted)?;
                dhcp6::send_release(&build_dhcp6_client_config(client, link, source), held)
            }
        })??;
        Ok(true)
    }

    /// The next hop for packets to a server through a link: the gateway of the target's route
    /// there, or the server itself. On a link without such a route, the router that the server
    /// named.
    fn find_next_hop_to_server(
        &mut self,
        link: u32,
        to: Ipv4Addr,
        router: Option<Ipv4Addr>,
    ) -> Result<Ipv4Addr> {
        let cannot = || "cannot read the routes of the target".to_owned();
        let routes = route::list_main_table(self.netlink_for_side(NetnsSide::Target)?)
            .or_fail_with(cannot)?;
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

    fn enable_accept_ra(&mut self, following: &AcceptRaConfig) -> Result<bool> {
        let dev = &following.dev;
        let settings = following.sysctl_values();
        self.target_netns()?.run_inside(|| {
            for (key, value) in &settings {
                let key = format!("net/ipv6/conf/{dev}/{key}");
                sysctl::set(&key, value).or_fail_with(|| format!("cannot set `{key}`"))?;
            }
            Ok(true)
        })?
    }

    /// Deletes what the link has of routers, once it listens to them no more.
    fn disable_ra_and_flush_slaac(&mut self, dev: &IfName) -> Result<bool> {
        let key = format!("net/ipv6/conf/{dev}/accept_ra");
        let there = self
            .target_netns()?
            .run_inside(|| sysctl::get(&key).is_some().then(|| sysctl::set(&key, "0")))?;
        let Some(done) = there else { return Ok(false) };
        done.or_fail_with(|| format!("cannot set `{key}`"))?;
        let Ok(index) = self.cached_ifindex(NetnsSide::Target, dev)? else {
            return Ok(false);
        };
        let cannot = || format!("cannot remove the router settings of `{dev}`");
        let netlink = self.netlink_for_side(NetnsSide::Target)?;
        let all = addr::list(netlink).or_fail_with(cannot)?;
        let made = all
            .iter()
            .filter(|address| address.link == index && address.temporary && address.ip.is_ipv6());
        for address in made {
            ignore_not_found(addr::delete(netlink, index, address.ip)).or_fail_with(cannot)?;
        }
        let routes = route::list_main_table(netlink).or_fail_with(cannot)?;
        // RTPROT_RA in linux/rtnetlink.h.
        let of_routers = |route: &&route::Route| route.link == index && route.protocol == 9;
        for route in routes.iter().filter(of_routers) {
            ignore_not_found(route::delete(netlink, route)).or_fail_with(cannot)?;
        }
        Ok(true)
    }
}

enum LeaseToRelease {
    /// And the router that its server named, if that is behind one.
    V4(Dhcp4Binding, Option<Ipv4Addr>),
    V6(Dhcp6Binding),
}

/// Until a lease is to be renewed, rebound, and over, in seconds from now.
fn compute_remaining_timers(lease: &AddressLease) -> (u32, u32, u32) {
    let at = unix_now_secs();
    let of = |length| lease.remaining_secs_of(length, at);
    (of(lease.renew), of(lease.rebind), of(lease.seconds))
}

pub fn lease_to_dhcp4_binding(lease: &AddressLease) -> Option<Dhcp4Binding> {
    let (IpAddr::V4(address), Some(IpAddr::V4(server))) = (lease.address.ip(), lease.server) else {
        return None;
    };
    let left = compute_remaining_timers(lease);
    Some(Dhcp4Binding {
        address,
        server,
        left,
    })
}

pub fn lease_to_dhcp6_binding(lease: &AddressLease) -> Option<Dhcp6Binding> {
    let IpAddr::V6(address) = lease.address.ip() else {
        return None;
    };
    Some(Dhcp6Binding {
        address,
        server: lease.server_id.as_deref().and_then(parse_colon_hex)?,
        left: compute_remaining_timers(lease),
    })
}

fn duration_until(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now())
}

pub fn build_dhcp4_client_config(
    client: &DhcpClientIdentity,
    dev: &IfName,
    link: u32,
) -> Dhcp4ClientConfig {
    Dhcp4ClientConfig {
        dev: dev.clone(),
        link,
        mac: client.mac,
        id: client.id.clone(),
        hostname: client.hostname.as_ref().map(ToString::to_string),
    }
}

pub fn build_dhcp6_client_config(
    client: &DhcpClientIdentity,
    link: u32,
    source: std::net::Ipv6Addr,
) -> Dhcp6ClientConfig<'_> {
    Dhcp6ClientConfig {
        dev: &client.dev,
        link,
        source,
        duid: u128::from_be_bytes(client.duid),
        iaid: client.iaid,
    }
}
