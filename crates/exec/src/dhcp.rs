//! Runs the steps of a plan that talk to a DHCP server or an IPv6 router.
//!
//! The executor keeps the servers' answers as its *acquired leases*. The caller then validates them
//! and plans further steps that configure the addresses. Undoing a request releases the lease
//! again.
//!
//! If no server answers a request, one of three things happens:
//!
//! - The lease in the container's record is reused, if the request allows that *fallback* and the
//!   lease has time left.
//! - The request ends without an address, if it is optional.
//! - Otherwise the step fails.
//!
//! `take_unanswered_request_outcomes` reports the first two cases.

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
    AcceptRaConfig, DhcpClientIdentity, DhcpStep, DynamicAddressRequest, parse_colon_hex,
};
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_spec::{IfName, Mac, OvsdbRemote};
use netpipe_sys::dhcp::{
    self, Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease, DynamicAddressResponse,
};
use netpipe_sys::dhcp6::{self, Dhcp6Binding, Dhcp6ClientConfig};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::slaac::{self, SlaacAddress};
use netpipe_sys::{addr, arp_probe, route, sysctl};

/// The minimum remaining time for reusing a recorded lease. The lease must outlast the unanswered
/// request and the address probe.
const MIN_LEASE_TIME_LEFT: Duration =
    dhcp::SERVER_SILENCE_TIMEOUT.saturating_add(Duration::from_secs(3));

/// How long a DHCPv6 release waits for the link-local address that it is sent from.
const RELEASE_LINK_LOCAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The protocol of a route that was learned from a router advertisement (linux/rtnetlink.h).
const RTPROT_RA: u8 = 9;

/// The result of a DHCP request that got no reply but was allowed to continue.
#[derive(Debug)]
pub enum UnansweredDhcpOutcome {
    /// The recorded lease was reused, and has been added to the acquired leases.
    Kept(Box<AddressLease>),
    /// The request ended without an address.
    NoAddress(Error),
}

enum Reply {
    Answered(DynamicAddressResponse),
    /// No server answered, and the recorded lease may be reused.
    Silence,
}

impl Reply {
    fn from_answer(answer: Option<DynamicAddressResponse>) -> Self {
        answer.map_or(Self::Silence, Self::Answered)
    }
}

/// A recorded lease to use if no server answers.
struct Fallback {
    lease: AddressLease,
    /// The lease in the form of a server's answer.
    answer: DynamicAddressResponse,
}

impl Fallback {
    /// Returns the request's previous lease, if that may be reused and lasts long enough.
    fn reusable_previous_lease_for_request(request: &DynamicAddressRequest) -> Option<Self> {
        let lease = request.previous_lease.as_ref()?;
        let has_time_left =
            u64::from(lease.remaining_secs(unix_now_secs())) > MIN_LEASE_TIME_LEFT.as_secs();
        if !request.keep_previous_on_timeout || !has_time_left {
            return None;
        }
        let answer = lease_to_server_reply(lease)?;
        Some(Self { lease: lease.clone(), answer })
    }
}

impl Executor<'_> {
    /// Runs one step. `Forget` releases a lease that this executor has just acquired, and `Release`
    /// one from a record. `Follow` and `Ignore` turn router advertisements on and off.
    pub(super) fn apply_dhcp_step(&mut self, step: &DhcpStep) -> Result<bool> {
        match step {
            DhcpStep::Ask(request) => self.request_lease(request),
            DhcpStep::Forget(request) => self.release_acquired_lease(request),
            DhcpStep::Release(release) => {
                let (client, lease) = &**release;
                self.send_lease_release(client, LeaseToRelease::from_recorded(lease))
            }
            DhcpStep::Follow(ra_config) => self.enable_accept_ra(ra_config),
            DhcpStep::Ignore(ra_config) => self.disable_ra_and_flush_slaac(&ra_config.dev),
            DhcpStep::SetAddress(address) => {
                let dev = &address.dev;
                let ip = address.ip;
                let valid = address.valid;
                let preferred = address.preferred;
                self.with_netlink_and_ifindex(NetnsSide::Target, dev, |netlink, index| {
                    addr::add_with_lifetimes(netlink, index, ip, valid, preferred, address.replace)
                })?
                .or_fail_with(|| format!("cannot add address {ip} to `{dev}`"))
                .map(|()| true)
            }
        }
    }

    pub fn acquired_leases(&self) -> Vec<DynamicAddressResponse> {
        self.acquired_leases.clone()
    }

    /// Takes the results of the requests that got no reply but were allowed to continue.
    pub fn take_unanswered_request_outcomes(&mut self) -> Vec<UnansweredDhcpOutcome> {
        std::mem::take(&mut self.unanswered)
    }

    /// Adds a lease that was obtained outside this executor, such as by the DHCP renewer.
    pub fn remember_externally_acquired_lease(&mut self, response: DynamicAddressResponse) {
        self.acquired_leases.push(response);
    }

    pub fn host_netlink(&mut self) -> &mut NetlinkSocket {
        self.host
    }

    fn require_ifindex(&mut self, side: NetnsSide, dev: &IfName) -> Result<u32> {
        self.cached_ifindex(side, dev)?.or_fail_with(|| format!("cannot look up the link `{dev}`"))
    }

    /// Requests a lease, and adds it to the acquired leases. Returns whether a server or router
    /// answered, in which case a rollback must release the lease.
    fn request_lease(&mut self, request: &DynamicAddressRequest) -> Result<bool> {
        // Save the deadline, because a second request after a declined lease has to meet it too.
        let deadline = self.await_bridge_port_and_get_deadline(request)?;
        self.dhcp_deadline = Some(deadline);

        let fallback = Fallback::reusable_previous_lease_for_request(request);
        let reply = match self.send_request(request, deadline, fallback.is_some()) {
            Ok(reply) => reply,
            Err(error)
                if request.optional && !matches!(error.kind(), ErrorKind::Interrupted(_)) =>
            {
                self.unanswered.push(UnansweredDhcpOutcome::NoAddress(error));
                return Ok(false);
            }
            Err(error) => return Err(error),
        };

        // `Reply::Silence` occurs only if the recorded lease may be reused. A reused lease returns
        // `false`, because a rollback must not release what the container had before.
        if let Reply::Answered(answer) = reply {
            self.acquired_leases.push(answer);
        } else if let Some(Fallback { lease, answer }) = fallback {
            self.acquired_leases.push(answer);
            self.unanswered.push(UnansweredDhcpOutcome::Kept(Box::new(lease)));
            return Ok(false);
        }
        Ok(true)
    }

    /// Sends the request in the protocol of its kind. Silence is an error, unless `has_fallback` says
    /// that the caller can reuse the previous lease.
    fn send_request(
        &mut self,
        request: &DynamicAddressRequest,
        deadline: Instant,
        has_fallback: bool,
    ) -> Result<Reply> {
        let answer = match request.kind {
            LeaseKind::Dhcp => self.request_dhcp4_lease(request, deadline, has_fallback)?,
            LeaseKind::Dhcp6 => self.request_dhcp6_lease(request, deadline, has_fallback)?,
            LeaseKind::Slaac => {
                let addresses = self.solicit_slaac_addresses(request, deadline)?;
                Some(DynamicAddressResponse::Slaac(addresses))
            }
        };
        Ok(Reply::from_answer(answer))
    }

    /// Waits until the bridge port forwards, so that requests reach the server. Returns the
    /// deadline for a reply.
    fn await_bridge_port_and_get_deadline(
        &mut self,
        request: &DynamicAddressRequest,
    ) -> Result<Instant> {
        let start = Instant::now();
        let timeout = Duration::from_secs(request.timeout_secs.into());
        let Some(port) = &request.port else {
            return Ok(start + timeout);
        };

        // A timeout that the user chose includes the wait for the bridge port to forward. The
        // default timeout starts after that wait.
        if request.is_user_timeout {
            self.await_stp_forwarding_or_fail(port, request.ovs_db.as_ref(), start, timeout)?;
            return Ok(start + timeout);
        }
        self.await_stp_forwarding_or_fail(
            port,
            request.ovs_db.as_ref(),
            start,
            STP_FORWARDING_TIMEOUT,
        )?;
        Ok(Instant::now() + timeout)
    }

    fn await_stp_forwarding_or_fail(
        &mut self,
        port: &IfName,
        ovs_db: Option<&OvsdbRemote>,
        start: Instant,
        timeout: Duration,
    ) -> Result<()> {
        if self.wait_for_bridge_port_forwarding(port, ovs_db, start + timeout)? {
            return Ok(());
        }

        let seconds = timeout.as_secs();
        let message = format!("the bridge port `{port}` is not forwarding after {seconds} s");
        let command = match ovs_db {
            Some(_) => netpipe_base::command!("ovs-vsctl list Port", port),
            None => netpipe_base::command!("bridge -d link"),
        };
        Err(Error::failed(message)
            .with_hint(format!("see `{command}`: the spanning tree takes twice the forward delay"))
            .with_hint("pass a longer --dhcp-timeout, or none"))
    }

    /// Renews the previous lease if the link still has its address, and otherwise requests a lease.
    ///
    /// Returns `None` if no server answers and `has_fallback` says that the caller can reuse the
    /// previous lease.
    fn request_dhcp4_lease(
        &mut self,
        request: &DynamicAddressRequest,
        deadline: Instant,
        has_fallback: bool,
    ) -> Result<Option<DynamicAddressResponse>> {
        let client = &request.client;
        let interrupt = self.interrupt;
        let previous_binding = request.previous_lease.as_ref().and_then(lease_to_dhcp4_binding);
        let mut previous_address = previous_binding.map(|binding| binding.address);
        let mut may_fall_back = has_fallback && previous_address.is_some();

        // `by_nic` is set for ipvlan, whose requests go out through the host's NIC. Such a client
        // never renews here.
        let sends_from_own_link = client.by_nic.is_none();
        if let Some(binding) = previous_binding
            && sends_from_own_link
            && self.client_link_has_ip(client, binding.address.into())?
        {
            // A client that still has the address renews it, while a client that has lost it
            // requests it again (RFC 2131 section 4.3.2).
            let renew = |client_config: &Dhcp4ClientConfig| {
                dhcp::renewal::renew_lease_now(client_config, &binding, interrupt)
            };
            if let Some(lease) = self.run_in_client_netns(client, renew)? {
                return Ok(Some(DynamicAddressResponse::V4(lease)));
            }

            // The server may have refused to renew the lease, so neither ask for its address again
            // nor fall back on it.
            previous_address = None;
            may_fall_back = false;
        }

        // Any other client declines the host's address instead, so that it gets another.
        let host_addresses =
            if sends_from_own_link { Vec::new() } else { addr::list_ips(self.host)? };
        let lease = self.run_in_client_netns(client, |client_config| {
            dhcp::request_lease(
                client_config,
                previous_address,
                &host_addresses,
                duration_until(deadline),
                may_fall_back,
                interrupt,
            )
        })?;
        Ok(lease.map(DynamicAddressResponse::V4))
    }

    /// Runs `work` in the network namespace from which the DHCP client sends.
    fn run_in_client_netns<T: Send>(
        &mut self,
        client: &DhcpClientIdentity,
        work: impl FnOnce(&Dhcp4ClientConfig) -> Result<T> + Send,
    ) -> Result<T> {
        let (side, dev) = client.sending_link();
        let client_config =
            build_dhcp4_client_config(client, dev, self.require_ifindex(side, dev)?);
        match side {
            NetnsSide::Host => work(&client_config),
            NetnsSide::Target => self.target_netns()?.run_inside(|| work(&client_config))?,
        }
    }

    fn client_link_has_ip(&mut self, client: &DhcpClientIdentity, ip: IpAddr) -> Result<bool> {
        let error_message = || format!("cannot read the addresses of `{}`", client.dev);
        let link_index = self.require_ifindex(NetnsSide::Target, &client.dev)?;
        let addresses =
            addr::list(self.netlink_for_side(NetnsSide::Target)?).or_fail_with(error_message)?;
        Ok(addresses.iter().any(|address| address.link == link_index && address.ip.ip() == ip))
    }

    /// Probes a leased address, and returns the MAC of another host that answers for it. An address
    /// that the link already has is not probed again.
    pub fn probe_for_ip_conflict(
        &mut self,
        client: &DhcpClientIdentity,
        ip: IpAddr,
    ) -> Result<Option<Mac>> {
        if self.client_link_has_ip(client, ip)? {
            return Ok(None);
        }

        let interrupt = self.interrupt;
        let answers = self.run_in_client_netns(client, |client_config| {
            arp_probe::probe_addresses_in_use(
                client_config.to_arp_probe_interface(),
                &[ip],
                interrupt,
            )
        })?;
        // Closing a packet socket takes milliseconds, so keep the probe's sockets to be closed in
        // the background later.
        self.used_sockets.extend(answers.used_sockets);

        // Ignore the client's own MAC: the container's previous link has the same MAC, and still
        // answers until its namespace is deleted.
        let mut other_macs = answers.macs.into_iter().filter(|mac| *mac != client.mac);
        Ok(other_macs.next())
    }

    /// Declines a DHCPv4 lease, and requests another after `pause`. The deadline of the original
    /// request still applies.
    ///
    /// # Errors
    /// Fails if no other lease arrives in time. The declined lease need not be released then.
    pub fn decline_and_request_another(
        &mut self,
        request: &DynamicAddressRequest,
        declined: &Dhcp4Lease,
        pause: Duration,
    ) -> Result<()> {
        self.acquired_leases.retain(
            |response| !matches!(response, DynamicAddressResponse::V4(lease) if lease == declined),
        );
        self.run_in_client_netns(&request.client, |client_config| {
            dhcp::send_decline(client_config, declined)
        })?;

        let timeout = Duration::from_secs(request.timeout_secs.into());
        let deadline = *self.dhcp_deadline.get_or_insert_with(|| Instant::now() + timeout);
        self.interrupt.sleep_for(pause.min(duration_until(deadline)))?;
        let has_fallback = false;
        let response = self.request_dhcp4_lease(request, deadline, has_fallback)?;
        self.acquired_leases.extend(response);
        Ok(())
    }

    /// Requests a DHCPv6 lease. Returns `None` if no server answers and `has_fallback` says that
    /// the caller can reuse the previous lease.
    fn request_dhcp6_lease(
        &mut self,
        request: &DynamicAddressRequest,
        deadline: Instant,
        has_fallback: bool,
    ) -> Result<Option<DynamicAddressResponse>> {
        let client = &request.client;
        let interrupt = self.interrupt;
        let link_index = self.require_ifindex(NetnsSide::Target, &client.dev)?;

        self.target_netns()?.run_inside(|| {
            let source = slaac::wait_for_link_local_address(link_index, deadline, interrupt)?;
            // Solicit a router advertisement too: a DHCPv6 server provides neither the link's
            // subnet nor its routers.
            slaac::solicit_routers_best_effort(link_index, source);

            let client_config = build_dhcp6_client_config(client, link_index, source);
            // Waiting for the link-local address may have used up the time, so allow at least a
            // second.
            let timeout = duration_until(deadline).max(Duration::from_secs(1));
            Ok(dhcp6::request_lease(&client_config, timeout, has_fallback, interrupt)?
                .map(DynamicAddressResponse::V6))
        })?
    }

    /// Asks the routers for an advertisement, and returns the addresses that the kernel has formed
    /// from it (SLAAC). Fails if there are none by `deadline`.
    fn solicit_slaac_addresses(
        &mut self,
        request: &DynamicAddressRequest,
        deadline: Instant,
    ) -> Result<Vec<SlaacAddress>> {
        let dev = &request.client.dev;
        let interrupt = self.interrupt;
        let link_index = self.require_ifindex(NetnsSide::Target, dev)?;

        let addresses = self.target_netns()?.run_inside(|| {
            let source = slaac::wait_for_link_local_address(link_index, deadline, interrupt)?;
            slaac::solicit_and_await_addresses(link_index, source, deadline, interrupt)
        })??;
        if !addresses.is_empty() {
            return Ok(addresses);
        }

        let seconds = request.timeout_secs;
        let message =
            format!("no router advertised a prefix for addresses on `{dev}` in {seconds} s");
        Err(Error::failed(message).with_hint(
            "check that there is a router on that link, or pass --dhcp-timeout to wait longer",
        ))
    }

    /// Releases the lease that this executor acquired for `request`. This undoes the request.
    fn release_acquired_lease(&mut self, request: &DynamicAddressRequest) -> Result<bool> {
        let lease = self
            .acquired_leases
            .iter()
            .find_map(|response| LeaseToRelease::from_response(response, request.kind));
        self.send_lease_release(&request.client, lease)
    }

    /// Sends a release for `lease`. Returns `false` if there is no lease, or the link is gone.
    fn send_lease_release(
        &mut self,
        client: &DhcpClientIdentity,
        lease: Option<LeaseToRelease>,
    ) -> Result<bool> {
        let Some(lease) = lease else { return Ok(false) };
        let Ok(link_index) = self.cached_ifindex(NetnsSide::Target, &client.dev)? else {
            // The link no longer exists, so no release can be sent. The lease will expire on the
            // server.
            return Ok(false);
        };

        // Only a DHCPv4 release needs a next hop. The value for DHCPv6 is an unused placeholder.
        let next_hop = match &lease {
            LeaseToRelease::V4(binding, router) => {
                self.find_next_hop_to_server(link_index, binding.server, *router)?
            }
            LeaseToRelease::V6(_) => Ipv4Addr::UNSPECIFIED,
        };

        self.target_netns()?.run_inside(|| match &lease {
            LeaseToRelease::V4(binding, _) => dhcp::send_release(
                &build_dhcp4_client_config(client, &client.dev, link_index),
                binding,
                next_hop,
            ),
            LeaseToRelease::V6(binding) => {
                let deadline = Instant::now() + RELEASE_LINK_LOCAL_TIMEOUT;
                let uninterrupted = Interrupt::default();
                let source =
                    slaac::wait_for_link_local_address(link_index, deadline, &uninterrupted)?;
                dhcp6::send_release(&build_dhcp6_client_config(client, link_index, source), binding)
            }
        })??;
        Ok(true)
    }

    /// Returns the next hop from the link to a DHCP server, for sending a release.
    ///
    /// That is the gateway of the target's best route to the server, or the server itself if that
    /// route is direct. Without such a route, it is the `router` from the lease, or else the
    /// server.
    fn find_next_hop_to_server(
        &mut self,
        link_index: u32,
        server: Ipv4Addr,
        router: Option<Ipv4Addr>,
    ) -> Result<Ipv4Addr> {
        let error_message = || "cannot read the routes of the target".to_owned();
        let routes = route::list_main_table(self.netlink_for_side(NetnsSide::Target)?)
            .or_fail_with(error_message)?;

        let matching_routes = routes
            .iter()
            .filter(|route| route.link == link_index && route.destination.contains(server.into()));
        let Some(best) =
            matching_routes.max_by_key(|route| (route.destination.prefix(), Reverse(route.metric)))
        else {
            return Ok(router.unwrap_or(server));
        };
        match best.gateway {
            Some(IpAddr::V4(gateway)) => Ok(gateway),
            _ => Ok(server),
        }
    }

    fn enable_accept_ra(&mut self, ra_config: &AcceptRaConfig) -> Result<bool> {
        let dev = &ra_config.dev;
        let settings = ra_config.sysctl_values();
        self.target_netns()?.run_inside(|| {
            for (key, value) in &settings {
                let key = format!("net/ipv6/conf/{dev}/{key}");
                sysctl::set(&key, value).or_fail_with(|| format!("cannot set `{key}`"))?;
            }
            Ok(true)
        })?
    }

    /// Stops the link from accepting router advertisements, and then deletes the addresses and
    /// routes that it learned from them.
    fn disable_ra_and_flush_slaac(&mut self, dev: &IfName) -> Result<bool> {
        let key = format!("net/ipv6/conf/{dev}/accept_ra");
        let has_ipv6_settings = self.target_netns()?.run_inside(|| -> Result<bool> {
            // The sysctl is missing if the link is gone or has no IPv6, and then there is nothing
            // to undo.
            if sysctl::get(&key).is_none() {
                return Ok(false);
            }
            sysctl::set(&key, "0").or_fail_with(|| format!("cannot set `{key}`"))?;
            Ok(true)
        })??;
        if !has_ipv6_settings {
            return Ok(false);
        }

        let Ok(link_index) = self.cached_ifindex(NetnsSide::Target, dev)? else {
            return Ok(false);
        };
        let error_message = || format!("cannot remove the router settings of `{dev}`");
        let netlink = self.netlink_for_side(NetnsSide::Target)?;

        let addresses = addr::list(netlink).or_fail_with(error_message)?;
        // `temporary` marks an address that expires unless it is renewed. That selects the
        // addresses from advertisements, and also any with a finite DHCPv6 lease.
        let slaac_addresses = addresses.iter().filter(|address| {
            address.link == link_index && address.temporary && address.ip.is_ipv6()
        });
        for address in slaac_addresses {
            ignore_not_found(addr::delete(netlink, link_index, address.ip))
                .or_fail_with(error_message)?;
        }

        let routes = route::list_main_table(netlink).or_fail_with(error_message)?;
        let is_from_router =
            |route: &&route::Route| route.link == link_index && route.protocol == RTPROT_RA;
        for route in routes.iter().filter(is_from_router) {
            ignore_not_found(route::delete(netlink, route)).or_fail_with(error_message)?;
        }
        Ok(true)
    }
}

enum LeaseToRelease {
    /// A DHCPv4 lease, with its router if the server is not on the link.
    V4(Dhcp4Binding, Option<Ipv4Addr>),
    V6(Dhcp6Binding),
}

impl LeaseToRelease {
    /// Converts a lease from a record. Returns `None` if it is from neither DHCPv4 nor DHCPv6.
    fn from_recorded(lease: &AddressLease) -> Option<Self> {
        let Some(binding) = lease_to_dhcp4_binding(lease) else {
            return lease_to_dhcp6_binding(lease).map(Self::V6);
        };

        let is_server_off_link = lease.server.is_some_and(|ip| !lease.address.contains(ip));
        let router = match lease.routers.first() {
            Some(IpAddr::V4(router)) if is_server_off_link => Some(*router),
            _ => None,
        };
        Some(Self::V4(binding, router))
    }

    /// Returns the lease in a server's response, or `None` if it is not a DHCP lease of this
    /// `kind`.
    fn from_response(response: &DynamicAddressResponse, kind: LeaseKind) -> Option<Self> {
        match (response, kind) {
            (DynamicAddressResponse::V4(lease), LeaseKind::Dhcp) => {
                // The server is off the link if its address differs from the leased one within the
                // netmask.
                let differing_bits = u32::from(lease.address) ^ u32::from(lease.server);
                let is_server_off_link = differing_bits & u32::from(lease.mask) != 0;
                let router = if is_server_off_link { lease.routers.first().copied() } else { None };
                Some(Self::V4(Dhcp4Binding::from(lease), router))
            }
            (DynamicAddressResponse::V6(lease), LeaseKind::Dhcp6) => Some(Self::V6(Dhcp6Binding {
                address: lease.address,
                server: lease.server.clone(),
                // Placeholders: the timers do not matter for a release.
                remaining_secs: (1, 2, 3),
            })),
            _ => None,
        }
    }
}

/// Returns the seconds from now until the lease must be renewed, must be rebound, and expires.
fn compute_remaining_timers(lease: &AddressLease) -> (u32, u32, u32) {
    let now = unix_now_secs();
    let remaining = |length| lease.remaining_secs_of_lifetime(length, now);
    (remaining(lease.renew), remaining(lease.rebind), remaining(lease.seconds))
}

/// Returns what the DHCPv4 client needs to renew or release a recorded lease, or `None` if the
/// lease is not from DHCPv4.
pub fn lease_to_dhcp4_binding(lease: &AddressLease) -> Option<Dhcp4Binding> {
    let (IpAddr::V4(address), Some(IpAddr::V4(server))) = (lease.address.ip(), lease.server) else {
        return None;
    };
    let remaining = compute_remaining_timers(lease);
    Some(Dhcp4Binding { address, server, remaining_secs: remaining })
}

/// Returns what the DHCPv6 client needs to renew or release a recorded lease, or `None` if the
/// lease is not from DHCPv6.
pub fn lease_to_dhcp6_binding(lease: &AddressLease) -> Option<Dhcp6Binding> {
    let IpAddr::V6(address) = lease.address.ip() else {
        return None;
    };
    Some(Dhcp6Binding {
        address,
        server: lease.server_id.as_deref().and_then(parse_colon_hex)?,
        remaining_secs: compute_remaining_timers(lease),
    })
}

fn duration_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

pub fn build_dhcp4_client_config(
    client: &DhcpClientIdentity,
    dev: &IfName,
    link_index: u32,
) -> Dhcp4ClientConfig {
    Dhcp4ClientConfig {
        dev: dev.clone(),
        link: link_index,
        mac: client.mac,
        id: client.id.clone(),
        hostname: client.hostname.as_ref().map(ToString::to_string),
        is_ipvlan: false,
    }
}

pub fn build_dhcp6_client_config(
    client: &DhcpClientIdentity,
    link_index: u32,
    source: std::net::Ipv6Addr,
) -> Dhcp6ClientConfig<'_> {
    Dhcp6ClientConfig {
        dev: &client.dev,
        link: link_index,
        source,
        duid: u128::from_be_bytes(client.duid),
        iaid: client.iaid,
    }
}
