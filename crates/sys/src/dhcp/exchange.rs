//! Carries out the steps of `Acquisition` and `RenewalSchedule`. A future that is dropped loses
//! nothing, because those hold all the state. Times are on `CLOCK_BOOTTIME`, which keeps running
//! during suspend, as the server's clock does.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{self, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::{ClockId, clock_gettime};

use super::acquisition::{Acquisition, AcquisitionStep, LeaseRequest};
use super::lease::{Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease};
use super::message::ServerReply;
use super::random_u32;
use super::renewal_schedule::{RenewalReply, RenewalSchedule, RenewalStep};
use super::socket::{CLIENT_PORT, ClientSocket, FramePath, SERVER_PORT};
use crate::watch::register_async_fd;
use netpipe_base::{Error, Result, ResultExt};

pub(super) enum AcquisitionOutcome {
    Leased(Dhcp4Lease),
    ServersSilent,
    OutOfTime { last_problem: Option<String> },
}

pub(super) fn new_delayed_lease_acquisition(
    request: LeaseRequest,
    delay: Duration,
) -> Result<Acquisition> {
    let start = read_boottime_clock()? + delay;
    Ok(Acquisition::new(request, random_u32(), start))
}

pub(super) async fn acquire_lease(
    acquisition: &mut Acquisition,
    client_config: &Dhcp4ClientConfig,
    socket: &ClientSocket,
    mut host_addresses: impl FnMut() -> Result<Vec<IpAddr>>,
) -> Result<AcquisitionOutcome> {
    loop {
        match acquisition.next_step(read_boottime_clock()?, random_u32()) {
            AcquisitionStep::Broadcast(message) => {
                // The message is repeated, and a link that is down may be up by then.
                let sent = socket.send(FramePath::BROADCAST, &message.encode(client_config));
                tracing::debug!(dev = %client_config.dev, purpose = ?message.purpose, ?sent, "DHCP");
            }
            AcquisitionStep::ListenUntil(time) => {
                if let Some(reply) = receive_reply_before_deadline(socket, time).await?
                    && let reply = reply.refuse_host_addresses(&host_addresses()?)
                    && let Some(lease) = acquisition.receive(reply, read_boottime_clock()?)
                {
                    return Ok(AcquisitionOutcome::Leased(lease));
                }
            }
            AcquisitionStep::StopAfterSilence => return Ok(AcquisitionOutcome::ServersSilent),
            AcquisitionStep::Fail { last_problem } => {
                return Ok(AcquisitionOutcome::OutOfTime { last_problem });
            }
        }
    }
}

/// Requests go out through a UDP socket, so that the kernel finds the way to the server.
pub(super) struct Renewal {
    schedule: RenewalSchedule,
    /// Stays open until the reply arrives, which the kernel would otherwise answer with ICMP port
    /// unreachable.
    udp_socket: Option<UdpSocket>,
}

impl Renewal {
    pub(super) fn new(binding: &Dhcp4Binding) -> Result<Self> {
        Ok(Self {
            schedule: RenewalSchedule::new(binding, random_u32(), read_boottime_clock()?),
            udp_socket: None,
        })
    }

    /// Returns `None` if the lease was refused or has expired, or its address was removed.
    pub(super) async fn renew_when_due(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        socket: &ClientSocket,
    ) -> Result<Option<Dhcp4Lease>> {
        loop {
            match self.schedule.next_step(read_boottime_clock()?) {
                RenewalStep::Send { message, destination } => {
                    // Any other failure is retried, because a link that is down may come up again.
                    let sent =
                        self.send(client_config, &message.encode(client_config), destination);
                    if sent.is_err_and(|error| error.raw_os_error() == Some(libc::EADDRNOTAVAIL)) {
                        return Ok(None);
                    }
                }
                RenewalStep::ListenUntil(time) => {
                    let reply = receive_reply_before_deadline(socket, time).await?;
                    match reply.and_then(|reply| self.schedule.receive(reply)) {
                        Some(RenewalReply::Ack(lease)) => return Ok(Some(lease)),
                        Some(RenewalReply::Nak) => return Ok(None),
                        None => {}
                    }
                }
                RenewalStep::Expire => return Ok(None),
            }
        }
    }

    fn send(
        &mut self,
        client_config: &Dhcp4ClientConfig,
        message: &[u8],
        destination: Ipv4Addr,
    ) -> io::Result<()> {
        let socket = match self.udp_socket.take() {
            Some(socket) => socket,
            None => open_udp_socket(client_config, self.schedule.address())?,
        };
        let socket = self.udp_socket.insert(socket);
        socket.send_to(message, (destination, SERVER_PORT)).map(drop)
    }
}

/// Fails if this process may not bind the source port of renewals.
pub(super) fn require_permission_to_bind_dhcp_port(
    client_config: &Dhcp4ClientConfig,
) -> Result<()> {
    match open_udp_socket(client_config, Ipv4Addr::UNSPECIFIED) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let error = Error::failed("cannot send from port 68").with_cause(error);
            Err(error.with_hint("give this process the capability CAP_NET_BIND_SERVICE"))
        }
        _ => Ok(()),
    }
}

fn open_udp_socket(client_config: &Dhcp4ClientConfig, source: Ipv4Addr) -> io::Result<UdpSocket> {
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

/// Returns `None` at `time`.
async fn receive_reply_before_deadline(
    socket: &ClientSocket,
    time: Duration,
) -> Result<Option<ServerReply>> {
    tokio::select! {
        biased;
        reply = socket.receive() => Ok(Some(reply)),
        result = sleep_until_boottime(time) => result.map(|()| None),
    }
}

fn read_boottime_clock() -> Result<Duration> {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from).or_fail_with(|| "cannot read the clock".into())
}

/// Sleeps until `CLOCK_BOOTTIME` reaches `time`. A timerfd is used because tokio's timers do not
/// count the time spent in suspend.
async fn sleep_until_boottime(time: Duration) -> Result<()> {
    let error_context = || "cannot wait for the time of a lease".to_owned();
    let clock = timerfd::ClockId::CLOCK_BOOTTIME;
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = TimerFd::new(clock, flags).or_fail_with(error_context)?;
    let expiration = Expiration::OneShot(TimeSpec::from_duration(time));
    timer.set(expiration, TimerSetTimeFlags::TFD_TIMER_ABSTIME).or_fail_with(error_context)?;

    let timer = register_async_fd(OwnedFd::from(timer)).or_fail_with(error_context)?;
    timer.readable().await.map(drop).or_fail_with(error_context)
}
