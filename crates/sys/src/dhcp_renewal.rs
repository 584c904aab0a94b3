//! Keeping leases: each is renewed in time, and asked for anew when it is lost.

use std::future::pending;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::OptionFuture;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{self, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep_until};

use crate::dhcp::{
    Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease, RETRY_DELAY, random_xid, request_lease_async,
    wait_for_interrupt,
};
use crate::dhcp_message::{DHCPREQUEST, build_client_message};
use crate::dhcp_sniffer::OwnDhcpReplySniffer;
use crate::dhcp6::{Dhcp6Binding, Dhcp6ClientConfig, Dhcp6Lease, Dhcp6RenewalClient};
use crate::signal::Interrupt;
use crate::watch::{new_current_thread_runtime, register_async_fd};
use netpipe_base::{Error, Result, ResultExt};

/// The least time between two requests to renew a lease (RFC 2131 section 4.4.5).
const MIN_RETRANSMIT_INTERVAL: Duration = Duration::from_secs(60);

/// As long as a server may be away.
const REACQUIRE_TIMEOUT: Duration = Duration::from_secs(86_400 * 365);

#[derive(Debug)]
pub enum DhcpClientEvent {
    Given4(Dhcp4Lease),
    Given6(Dhcp6Lease),
    /// The DHCPv4 address must not be used any more: refused, or over. Another is asked for.
    Lost4,
    Lost6,
    Woken,
}

/// Keeps addresses for as long as servers renew them.
pub struct DhcpRenewalClient {
    runtime: Runtime,
    v4: Option<Dhcp4RenewalClient>,
    v6: Option<Dhcp6RenewalClient>,
}

impl DhcpRenewalClient {
    pub fn start(
        v4: Option<(Dhcp4ClientConfig, Option<Dhcp4Binding>)>,
        v6: Option<(Dhcp6ClientConfig<'_>, Option<Dhcp6Binding>)>,
    ) -> Result<Self> {
        let runtime = new_current_thread_runtime()?;
        let (v4, v6) = runtime.block_on(async {
            let v4 = v4.map(|(asking, held)| Dhcp4RenewalClient::start(asking, held));
            let v4 = v4.transpose()?;
            let v6 = match v6 {
                Some((asking, held)) => {
                    Some(Dhcp6RenewalClient::start(&asking, held.as_ref()).await?)
                }
                None => None,
            };
            Ok::<_, Error>((v4, v6))
        })?;
        Ok(Self { runtime, v4, v6 })
    }

    /// Keeps this DHCPv4 lease from now on, or asks for one after a pause.
    pub fn set_v4_binding(&mut self, held: Option<Dhcp4Binding>) -> Result<()> {
        if let Some(kept) = &mut self.v4 {
            kept.state = match held {
                Some(held) => Dhcp4ClientState::Held(RenewalSchedule::from_binding(&held)?),
                None => Dhcp4ClientState::Lost(Instant::now() + RETRY_DELAY),
            };
        }
        Ok(())
    }

    pub fn run_until_event(
        &mut self,
        watched: &[BorrowedFd<'_>],
        interrupt: &Interrupt,
    ) -> Result<DhcpClientEvent> {
        interrupt.fail_if_interrupted()?;
        let Self { runtime, v4, v6 } = self;
        runtime.block_on(async {
            tokio::select! {
                biased;
                error = wait_for_interrupt(interrupt) => Err(error),
                () = await_any_fd_readable(watched) => Ok(DhcpClientEvent::Woken),
                Some(event) = OptionFuture::from(v4.as_mut().map(Dhcp4RenewalClient::run_until_event)) => event,
                Some(event) = OptionFuture::from(v6.as_mut().map(Dhcp6RenewalClient::run_until_event)) => Ok(event),
            }
        })
    }
}

async fn await_any_fd_readable(watched: &[BorrowedFd<'_>]) {
    let each = watched.iter().map(|fd| {
        Box::pin(async move {
            match register_async_fd(*fd) {
                Ok(fd) => drop(fd.readable().await),
                Err(_) => pending().await,
            }
        })
    });
    let each: Vec<_> = each.collect();
    if each.is_empty() {
        pending().await
    } else {
        drop(futures_util::future::select_all(each).await)
    }
}

/// A client whose request under way continues when something else wakes the holder.
struct Dhcp4RenewalClient {
    asking: Dhcp4ClientConfig,
    tap: OwnDhcpReplySniffer,
    state: Dhcp4ClientState,
}

enum Dhcp4ClientState {
    Held(RenewalSchedule),
    Asked(Pin<Box<dyn Future<Output = Result<Option<Dhcp4Lease>>> + Send>>),
    /// Until another is asked for.
    Lost(Instant),
}

impl Dhcp4RenewalClient {
    fn start(client_config: Dhcp4ClientConfig, held: Option<Dhcp4Binding>) -> Result<Self> {
        let cannot = || format!("cannot watch `{}`", client_config.dev);
        // Found out while somebody hears of it: renewals come from that port.
        if let Err(error) = open_client_socket(&client_config, Ipv4Addr::UNSPECIFIED)
            && error.kind() == ErrorKind::PermissionDenied
        {
            let cannot = Error::failed("cannot send from port 68").with_cause(error);
            return Err(cannot.with_hint("give this process the capability CAP_NET_BIND_SERVICE"));
        }
        Ok(Self {
            tap: OwnDhcpReplySniffer::open(client_config.link).or_fail_with(cannot)?,
            asking: client_config,
            state: match held {
                Some(held) => Dhcp4ClientState::Held(RenewalSchedule::from_binding(&held)?),
                None => Dhcp4ClientState::Lost(Instant::now()),
            },
        })
    }

    async fn run_until_event(&mut self) -> Result<DhcpClientEvent> {
        loop {
            match &mut self.state {
                Dhcp4ClientState::Held(renewal) => {
                    let Some(given) = renewal.renew_when_due(&self.asking, &mut self.tap).await?
                    else {
                        self.state = Dhcp4ClientState::Lost(Instant::now());
                        return Ok(DhcpClientEvent::Lost4);
                    };
                    return self.accept_lease(given);
                }
                Dhcp4ClientState::Asked(answer) => match answer.await {
                    Ok(Some(given)) => return self.accept_lease(given),
                    Ok(None) | Err(_) => {
                        self.state = Dhcp4ClientState::Lost(Instant::now() + RETRY_DELAY);
                    }
                },
                Dhcp4ClientState::Lost(until) => {
                    sleep_until(*until).await;
                    let asking = self.asking.clone();
                    let answer = async move {
                        request_lease_async(&asking, None, REACQUIRE_TIMEOUT, false, 1).await
                    };
                    self.state = Dhcp4ClientState::Asked(Box::pin(answer));
                }
            }
        }
    }

    fn accept_lease(&mut self, given: Dhcp4Lease) -> Result<DhcpClientEvent> {
        self.state =
            Dhcp4ClientState::Held(RenewalSchedule::from_binding(&Dhcp4Binding::from(&given))?);
        Ok(DhcpClientEvent::Given4(given))
    }
}

/// Asks for more time for a lease now: its server first, then any. None if it is refused, or if
/// there is no answer as long as a server that knows the address may take.
pub fn renew_lease_now(
    client_config: &Dhcp4ClientConfig,
    held: &Dhcp4Binding,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    interrupt.fail_if_interrupted()?;
    let held = Dhcp4Binding {
        left: (0, 2, 4),
        ..*held
    };
    new_current_thread_runtime()?.block_on(async {
        let cannot = || format!("cannot watch `{}`", client_config.dev);
        let mut tap = OwnDhcpReplySniffer::open(client_config.link).or_fail_with(cannot)?;
        let mut renewal = RenewalSchedule::from_binding(&held)?;
        tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            given = renewal.renew_when_due(client_config, &mut tap) => given,
        }
    })
}

/// A lease on its way to being renewed. Times are those of the clock that goes on while the
/// machine sleeps, as the server's does.
struct RenewalSchedule {
    held: Dhcp4Binding,
    /// When it is to be renewed at its server, at any, and over.
    times: (Duration, Duration, Duration),
    /// The question that is open: its number, and when it is asked again.
    open: Option<(u32, Duration)>,
    /// The pause after the next request for a lease that was overdue from the start. It doubles up to
    /// [`MIN_RETRANSMIT_INTERVAL`], since a server that has lost its leases should hear of this one soon after its
    /// return.
    overdue: Option<Duration>,
    /// Open until there is an answer, or the kernel would tell the server that nobody listens.
    socket: Option<UdpSocket>,
}

impl RenewalSchedule {
    fn from_binding(held: &Dhcp4Binding) -> Result<Self> {
        let now = read_boottime_clock()?;
        let after = |seconds: u32| now + Duration::from_secs(seconds.into());
        let (renew, rebind, over) = held.left;
        Ok(Self {
            held: *held,
            times: (after(renew), after(rebind), after(over)),
            open: None,
            overdue: (rebind == 0).then_some(RETRY_DELAY),
            socket: None,
        })
    }

    /// The lease as it is renewed; none if it is lost.
    async fn renew_when_due(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        tap: &mut OwnDhcpReplySniffer,
    ) -> Result<Option<Dhcp4Lease>> {
        loop {
            let now = read_boottime_clock()?;
            let (renew, rebind, over) = self.times;
            if now >= over {
                return Ok(None);
            }
            let is_due = self.open.is_none_or(|(_, again)| now >= again);
            if now >= renew && is_due {
                let (server, end) = if now < rebind {
                    (Some(self.held.server), rebind)
                } else {
                    (None, over)
                };
                let xid = random_xid();
                match self.send_renew_request(client_config, server, xid) {
                    // Somebody took the address off the link.
                    Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {
                        return Ok(None);
                    }
                    // A link that is down may be up again.
                    Ok(()) | Err(_) => {}
                }
                let again = now
                    + self
                        .overdue
                        .unwrap_or(((end - now) / 2).max(MIN_RETRANSMIT_INTERVAL));
                self.overdue = self
                    .overdue
                    .map(|pause| MIN_RETRANSMIT_INTERVAL.min(pause * 2));
                self.open = Some((xid, again.min(end)));
            }
            let (xid, until) = self.open.unzip();
            tokio::select! {
                biased;
                given = tap.wait_for_reply(xid) => return Ok(given),
                done = sleep_until_boottime(until.unwrap_or(renew)) => done?,
            }
        }
    }

    /// Asks for more time: its server, or all there are. Neither the server nor the address is
    /// named in an option (RFC 2131 section 4.3.2).
    fn send_renew_request(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        server: Option<Ipv4Addr>,
        xid: u32,
    ) -> std::io::Result<()> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open_client_socket(client_config, self.held.address)?,
        };
        let message = build_client_message(client_config, DHCPREQUEST, xid, self.held.address, &[]);
        let to = server.unwrap_or(Ipv4Addr::BROADCAST);
        let sent = socket.send_to(&message, (to, 67));
        self.socket = Some(socket);
        sent.map(drop)
    }
}

/// A socket that sends from an address by a link.
fn open_client_socket(
    client_config: &Dhcp4ClientConfig,
    from: Ipv4Addr,
) -> std::io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    setsockopt(&socket, sockopt::Broadcast, &true)?;
    let dev = client_config.dev.as_str().into();
    setsockopt(&socket, sockopt::BindToDevice, &dev)?;
    let own = SockaddrIn::from(SocketAddrV4::new(from, 68));
    bind(socket.as_raw_fd(), &own)?;
    Ok(socket.into())
}

fn read_boottime_clock() -> Result<Duration> {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from)
        .or_fail_with(|| "cannot read the clock".into())
}

/// Sleeps until that clock says so.
async fn sleep_until_boottime(time: Duration) -> Result<()> {
    let cannot = || "cannot wait for the time of a lease".to_owned();
    let kind = timerfd::ClockId::CLOCK_BOOTTIME;
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = TimerFd::new(kind, flags).or_fail_with(cannot)?;
    let at = Expiration::OneShot(TimeSpec::from_duration(time));
    timer
        .set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
        .or_fail_with(cannot)?;
    let timer = register_async_fd(OwnedFd::from(timer)).or_fail_with(cannot)?;
    timer.readable().await.map(drop).or_fail_with(cannot)
}
