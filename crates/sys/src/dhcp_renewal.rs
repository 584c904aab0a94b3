//! Keeps DHCP leases alive: renews each lease before it expires, and requests a new lease when one
//! is lost. Start at `DhcpRenewalClient::run_until_event`.
//!
//! A container that was attached with `netpipe attach web br0 dhcp` has no DHCP client of its own,
//! so netpipe's agent or a background process runs this one for it. Take a lease of one hour with
//! the default times. After 30 minutes (T1), the client asks the server that granted the lease to
//! renew it. If that server stays silent, then after 52.5 minutes (T2) the client broadcasts the
//! request to any server, which is called *rebinding*. After the full hour the lease is lost, and
//! the client looks for a new one.
//!
//! The client does not configure the interface. It reports each new, renewed or lost lease as an
//! event, and the caller changes the addresses. To start, it needs a *binding*: the address, the
//! server and the remaining times of the current lease.
//!
//! DHCPv4 requests go out through a UDP socket, and the replies are read by a *sniffer*, a packet
//! socket on the link. The DHCPv6 half is in `dhcp6`.

use std::future::pending;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::select_all;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{self, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep_until};

use crate::dhcp::{
    Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease, LeaseRequest, RETRY_DELAY, random_xid,
    request_lease_async, wait_for_interrupt,
};
use crate::dhcp_message::{CLIENT_PORT, DHCPREQUEST, SERVER_PORT, build_client_message};
use crate::dhcp_sniffer::{OwnDhcpReplySniffer, RenewalReply};
use crate::dhcp6::{Dhcp6Binding, Dhcp6ClientConfig, Dhcp6Lease, Dhcp6RenewalClient};
use crate::signal::Interrupt;
use crate::watch::{new_current_thread_runtime, register_async_fd};
use netpipe_base::{Error, Result, ResultExt};

/// The least time between two renewal requests in one phase of a lease, unless the lease is
/// overdue (RFC 2131 section 4.4.5).
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_secs(60);

/// The limit up to which `RetransmitPolicy::Overdue` doubles its delay.
const MAX_OVERDUE_DELAY: Duration = MIN_RETRANSMIT_INTERVAL;

/// How long to keep requesting a new lease after losing one: in effect forever, because a server
/// may be down for any length of time.
const REACQUIRE_TIMEOUT: Duration = Duration::from_secs(86_400 * 365);

/// The request for a new lease after one was lost.
const REACQUIRE_REQUEST: LeaseRequest = LeaseRequest {
    previous_address: None,
    timeout: REACQUIRE_TIMEOUT,
    stop_on_silence: false,
    // Start with one NAK counted, so that even the first real NAK causes a pause before the retry.
    earlier_naks: 1,
};

/// Why `DhcpRenewalClient::run_until_event` has returned.
#[derive(Debug)]
pub enum DhcpClientEvent {
    Leased4(Dhcp4Lease),
    Leased6(Dhcp6Lease),
    /// The DHCPv4 lease was refused or has expired, or its address was removed, so the address must
    /// no longer be used. The client goes on to request a new lease.
    Lost4,
    Lost6,
    /// One of the watched file descriptors became readable.
    Woken,
}

/// A DHCP client that keeps renewing an interface's DHCPv4 and DHCPv6 leases.
pub struct DhcpRenewalClient {
    runtime: Runtime,
    v4: Option<Dhcp4RenewalClient>,
    v6: Option<Dhcp6RenewalClient>,
}

impl DhcpRenewalClient {
    /// Starts a client for each family that is `Some`. A client without a binding, that is, without
    /// a current lease, first requests a new lease.
    pub fn start(
        v4: Option<(Dhcp4ClientConfig, Option<Dhcp4Binding>)>,
        v6: Option<(Dhcp6ClientConfig<'_>, Option<Dhcp6Binding>)>,
    ) -> Result<Self> {
        let runtime = new_current_thread_runtime()?;
        let (v4, v6) = runtime.block_on(async {
            let v4 = v4
                .map(|(client_config, binding)| Dhcp4RenewalClient::start(client_config, binding))
                .transpose()?;
            let v6 = match v6 {
                Some((client_config, binding)) => {
                    Some(Dhcp6RenewalClient::start(&client_config, binding.as_ref()).await?)
                }
                None => None,
            };
            Ok::<_, Error>((v4, v6))
        })?;
        Ok(Self { runtime, v4, v6 })
    }

    /// Replaces the DHCPv4 lease to renew. With `None`, the client requests a new lease after a
    /// delay.
    pub fn set_v4_binding(&mut self, binding: Option<Dhcp4Binding>) -> Result<()> {
        if let Some(client) = &mut self.v4 {
            client.state = match binding {
                Some(binding) => Dhcp4ClientState::Bound(RenewalSchedule::from_binding(&binding)?),
                None => Dhcp4ClientState::Lost(Instant::now() + RETRY_DELAY),
            };
        }
        Ok(())
    }

    /// Runs the clients until a lease is obtained, renewed or lost, or until one of the `watched`
    /// descriptors is readable.
    pub fn run_until_event(
        &mut self,
        watched: &[BorrowedFd<'_>],
        interrupt: &Interrupt,
    ) -> Result<DhcpClientEvent> {
        interrupt.fail_if_interrupted()?;
        let Self { runtime, v4, v6 } = self;
        runtime.block_on(async {
            // Wait for whichever comes first. If several are ready, `biased` picks the topmost, so
            // a signal goes before everything else.
            tokio::select! {
                biased;
                error = wait_for_interrupt(interrupt) => Err(error),
                () = await_any_fd_readable(watched) => Ok(DhcpClientEvent::Woken),
                event = next_v4_event(v4.as_mut()) => event,
                event = next_v6_event(v6.as_mut()) => Ok(event),
            }
        })
    }
}

/// Waits for the DHCPv4 client's next event, or forever if there is no such client.
async fn next_v4_event(client: Option<&mut Dhcp4RenewalClient>) -> Result<DhcpClientEvent> {
    match client {
        Some(client) => client.run_until_event().await,
        None => pending().await,
    }
}

/// Waits for the DHCPv6 client's next event, or forever if there is no such client.
async fn next_v6_event(client: Option<&mut Dhcp6RenewalClient>) -> DhcpClientEvent {
    match client {
        Some(client) => client.run_until_event().await,
        None => pending().await,
    }
}

/// Waits until one of `watched` is readable, or forever if it is empty.
async fn await_any_fd_readable(watched: &[BorrowedFd<'_>]) {
    if watched.is_empty() {
        return pending().await;
    }
    let waits = watched.iter().map(|fd| Box::pin(await_fd_readable(*fd)));
    let _ = select_all(waits).await;
}

/// Waits until `fd` is readable, or forever if it cannot be watched.
async fn await_fd_readable(fd: BorrowedFd<'_>) {
    let Ok(async_fd) = register_async_fd(fd) else {
        return pending().await;
    };
    let _ = async_fd.readable().await;
}

/// Renews one DHCPv4 lease. A pending request is kept in `state`, so that it continues after
/// another event has woken the caller.
struct Dhcp4RenewalClient {
    client_config: Dhcp4ClientConfig,
    sniffer: OwnDhcpReplySniffer,
    state: Dhcp4ClientState,
}

enum Dhcp4ClientState {
    /// The client has a lease, and renews it on this schedule.
    Bound(RenewalSchedule),
    /// The client has no lease, and is asking the servers for a new one.
    Requesting(Pin<Box<dyn Future<Output = Result<Option<Dhcp4Lease>>> + Send>>),
    /// The client has no lease, and requests a new one at this instant.
    Lost(Instant),
}

impl Dhcp4RenewalClient {
    fn start(client_config: Dhcp4ClientConfig, binding: Option<Dhcp4Binding>) -> Result<Self> {
        let error_context = || format!("cannot watch `{}`", client_config.dev);
        // Check now for permission to bind port 68, the source port of renewals, while the error
        // can still be reported to the user. Any other error of this trial is ignored.
        if let Err(error) = open_client_socket(&client_config, Ipv4Addr::UNSPECIFIED)
            && error.kind() == ErrorKind::PermissionDenied
        {
            let error = Error::failed("cannot send from port 68").with_cause(error);
            return Err(error.with_hint("give this process the capability CAP_NET_BIND_SERVICE"));
        }

        Ok(Self {
            sniffer: OwnDhcpReplySniffer::open(client_config.link).or_fail_with(error_context)?,
            client_config,
            state: match binding {
                Some(binding) => Dhcp4ClientState::Bound(RenewalSchedule::from_binding(&binding)?),
                None => Dhcp4ClientState::Lost(Instant::now()),
            },
        })
    }

    /// Moves between the client's states until there is an event to report.
    ///
    /// - `Bound`: a renewal is reported as `Leased4`. A refusal or an expiry is reported as
    ///   `Lost4`, and leads to `Lost`.
    /// - `Lost`: after the wait, a request begins, which leads to `Requesting` without an event.
    /// - `Requesting`: a new lease is reported as `Leased4`, and leads to `Bound`. A failure leads
    ///   back to `Lost`, without an event.
    async fn run_until_event(&mut self) -> Result<DhcpClientEvent> {
        loop {
            match &mut self.state {
                Dhcp4ClientState::Bound(schedule) => {
                    let Some(lease) = schedule
                        .renew_when_due(&self.client_config, &mut self.sniffer)
                        .await?
                    else {
                        self.state = Dhcp4ClientState::Lost(Instant::now());
                        return Ok(DhcpClientEvent::Lost4);
                    };
                    return self.accept_lease(lease);
                }
                Dhcp4ClientState::Requesting(request) => match request.await {
                    Ok(Some(lease)) => return self.accept_lease(lease),
                    Ok(None) | Err(_) => {
                        self.state = Dhcp4ClientState::Lost(Instant::now() + RETRY_DELAY);
                    }
                },
                Dhcp4ClientState::Lost(until) => {
                    sleep_until(*until).await;
                    let client_config = self.client_config.clone();
                    let request =
                        async move { request_lease_async(&client_config, REACQUIRE_REQUEST).await };
                    self.state = Dhcp4ClientState::Requesting(Box::pin(request));
                }
            }
        }
    }

    /// Starts the renewal schedule of a new or renewed lease, and returns the event that reports
    /// it.
    fn accept_lease(&mut self, lease: Dhcp4Lease) -> Result<DhcpClientEvent> {
        self.state =
            Dhcp4ClientState::Bound(RenewalSchedule::from_binding(&Dhcp4Binding::from(&lease))?);
        Ok(DhcpClientEvent::Leased4(lease))
    }
}

/// Renews a lease immediately: first by unicast to its server, then by broadcast. Returns `None` on
/// a NAK, if the address is no longer on the link, or if no server confirms the lease within 4 s.
pub fn renew_lease_now(
    client_config: &Dhcp4ClientConfig,
    binding: &Dhcp4Binding,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    interrupt.fail_if_interrupted()?;
    // Pretend that the lease is due now and expires in a few seconds, so that the ordinary schedule
    // sends one unicast request and then one broadcast.
    let renew_secs = 0;
    let rebind_secs = 2;
    let give_up_secs = 4;
    let binding = Dhcp4Binding {
        remaining_secs: (renew_secs, rebind_secs, give_up_secs),
        ..*binding
    };

    new_current_thread_runtime()?.block_on(async {
        let error_context = || format!("cannot watch `{}`", client_config.dev);
        let mut sniffer =
            OwnDhcpReplySniffer::open(client_config.link).or_fail_with(error_context)?;
        let mut schedule = RenewalSchedule::from_binding(&binding)?;
        tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            result = schedule.renew_when_due(client_config, &mut sniffer) => result,
        }
    })
}

/// The renewal timers of a DHCPv4 lease. Times are on `CLOCK_BOOTTIME`, which keeps running during
/// suspend, as the server's clock does.
struct RenewalSchedule {
    binding: Dhcp4Binding,
    /// When to renew, by unicast to the server.
    renew_at: Duration,
    /// When to rebind, by broadcast.
    rebind_at: Duration,
    expires_at: Duration,
    pending_request: Option<PendingRequest>,
    retransmit_policy: RetransmitPolicy,
    /// The UDP socket on port 68. It stays open until the reply arrives; otherwise the kernel would
    /// answer the server with ICMP port unreachable.
    socket: Option<UdpSocket>,
}

/// How long to wait before an unanswered renewal request is repeated.
#[derive(Clone, Copy)]
enum RetransmitPolicy {
    /// Half of the time that is left in the phase, but at least `MIN_RETRANSMIT_INTERVAL`.
    Standard,
    /// For a lease that was already due for rebinding when its schedule was created. The delay
    /// starts short and doubles, so that a server that has lost its leases learns of this lease
    /// soon after restarting.
    Overdue { next_delay: Duration },
}

/// The renewing or the rebinding phase of a lease.
struct RenewalPhase {
    /// Where requests go: to the lease's server, or by broadcast.
    destination: Ipv4Addr,
    ends_at: Duration,
}

/// A renewal request that no server has answered yet.
#[derive(Clone, Copy)]
struct PendingRequest {
    xid: u32,
    retransmit_at: Duration,
}

impl RenewalSchedule {
    fn from_binding(binding: &Dhcp4Binding) -> Result<Self> {
        let now = read_boottime_clock()?;
        let after = |seconds: u32| now + Duration::from_secs(seconds.into());
        let (renew, rebind, expiry) = binding.remaining_secs;
        Ok(Self {
            binding: *binding,
            renew_at: after(renew),
            rebind_at: after(rebind),
            expires_at: after(expiry),
            pending_request: None,
            // No time is left until T2, as when nobody has been renewing the lease for a while, so
            // the requests are repeated at shorter intervals.
            retransmit_policy: if rebind == 0 {
                RetransmitPolicy::Overdue {
                    next_delay: RETRY_DELAY,
                }
            } else {
                RetransmitPolicy::Standard
            },
            socket: None,
        })
    }

    /// Waits until renewal is due, and renews the lease. Returns `None` if the lease was refused or
    /// expired, or its address was removed.
    async fn renew_when_due(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        sniffer: &mut OwnDhcpReplySniffer,
    ) -> Result<Option<Dhcp4Lease>> {
        loop {
            let now = read_boottime_clock()?;
            if now >= self.expires_at {
                return Ok(None);
            }

            if self.is_request_due(now) {
                let phase = self.phase_at(now);
                let xid = random_xid();
                let result = self.send_renew_request(client_config, phase.destination, xid);
                // Someone has removed the address from the link, so the lease counts as lost. Any
                // other failure to send is retried, because a link that is down may come up again.
                if result.is_err_and(|error| is_address_removed(&error)) {
                    return Ok(None);
                }
                self.schedule_retransmit(xid, now, phase.ends_at);
            }

            match self.wait_for_reply_or_timer(sniffer).await? {
                Some(RenewalReply::Ack(lease)) => return Ok(Some(lease)),
                Some(RenewalReply::Nak) => return Ok(None),
                None => {}
            }
        }
    }

    /// Returns whether it is time to send a renewal request: T1 has passed, and no earlier request
    /// is still within its time to be answered.
    fn is_request_due(&self, now: Duration) -> bool {
        let may_send = self
            .pending_request
            .is_none_or(|request| now >= request.retransmit_at);
        now >= self.renew_at && may_send
    }

    /// Returns the phase of a lease that is past T1: renewing with its own server until T2, and
    /// rebinding by broadcast from then on.
    fn phase_at(&self, now: Duration) -> RenewalPhase {
        if now < self.rebind_at {
            RenewalPhase {
                destination: self.binding.server,
                ends_at: self.rebind_at,
            }
        } else {
            RenewalPhase {
                destination: Ipv4Addr::BROADCAST,
                ends_at: self.expires_at,
            }
        }
    }

    /// Waits for the reply to the pending request. Returns `None` when the next request is due.
    async fn wait_for_reply_or_timer(
        &self,
        sniffer: &mut OwnDhcpReplySniffer,
    ) -> Result<Option<RenewalReply>> {
        match self.pending_request {
            Some(request) => tokio::select! {
                biased;
                reply = sniffer.wait_for_reply(request.xid) => Ok(Some(reply)),
                result = sleep_until_boottime(request.retransmit_at) => result.map(|()| None),
            },
            // No request is pending before T1. Other DHCP traffic is read and dropped meanwhile, so
            // that it does not fill the sniffer's buffer.
            None => tokio::select! {
                biased;
                () = sniffer.discard_frames_forever() => Ok(None),
                result = sleep_until_boottime(self.renew_at) => result.map(|()| None),
            },
        }
    }

    /// Records the request `xid` as pending, and sets when to retransmit it, which is never later
    /// than `phase_end`.
    fn schedule_retransmit(&mut self, xid: u32, now: Duration, phase_end: Duration) {
        let delay = match self.retransmit_policy {
            RetransmitPolicy::Standard => {
                (phase_end.saturating_sub(now) / 2).max(MIN_RETRANSMIT_INTERVAL)
            }
            RetransmitPolicy::Overdue { next_delay } => {
                self.retransmit_policy = RetransmitPolicy::Overdue {
                    next_delay: MAX_OVERDUE_DELAY.min(next_delay * 2),
                };
                next_delay
            }
        };
        let retransmit_at = phase_end.min(now + delay);
        self.pending_request = Some(PendingRequest { xid, retransmit_at });
    }

    /// Sends a renewal DHCPREQUEST, which has no server id or requested address option (RFC 2131
    /// section 4.3.2).
    fn send_renew_request(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        destination: Ipv4Addr,
        xid: u32,
    ) -> std::io::Result<()> {
        // Reuse the socket of an earlier request, and put it back afterwards even if sending fails.
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open_client_socket(client_config, self.binding.address)?,
        };

        let message =
            build_client_message(client_config, DHCPREQUEST, xid, self.binding.address, &[]);
        let result = socket.send_to(&message, (destination, SERVER_PORT));
        self.socket = Some(socket);
        result.map(drop)
    }
}

/// Returns whether sending failed because the leased address is no longer on the link.
fn is_address_removed(error: &std::io::Error) -> bool {
    error.raw_os_error() == Some(libc::EADDRNOTAVAIL)
}

/// Opens a UDP socket that is bound to the client's interface, and to port 68 of `source`.
fn open_client_socket(
    client_config: &Dhcp4ClientConfig,
    source: Ipv4Addr,
) -> std::io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    setsockopt(&socket, sockopt::Broadcast, &true)?;
    let dev = client_config.dev.as_str().into();
    setsockopt(&socket, sockopt::BindToDevice, &dev)?;

    let local_address = SockaddrIn::from(SocketAddrV4::new(source, CLIENT_PORT));
    bind(socket.as_raw_fd(), &local_address)?;
    Ok(socket.into())
}

fn read_boottime_clock() -> Result<Duration> {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from)
        .or_fail_with(|| "cannot read the clock".into())
}

/// Sleeps until `CLOCK_BOOTTIME` reaches `time`. A timerfd is used because tokio's timers do not
/// count the time spent in suspend.
async fn sleep_until_boottime(time: Duration) -> Result<()> {
    let error_context = || "cannot wait for the time of a lease".to_owned();
    let clock = timerfd::ClockId::CLOCK_BOOTTIME;
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = TimerFd::new(clock, flags).or_fail_with(error_context)?;
    let expiration = Expiration::OneShot(TimeSpec::from_duration(time));
    timer
        .set(expiration, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
        .or_fail_with(error_context)?;

    let timer = register_async_fd(OwnedFd::from(timer)).or_fail_with(error_context)?;
    timer.readable().await.map(drop).or_fail_with(error_context)
}
