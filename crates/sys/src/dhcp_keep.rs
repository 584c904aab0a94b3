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

use crate::dhcp::{Asking, Given4, Held4, PAUSE, asked, number, stopped};
use crate::dhcp_message::{REQUEST, build};
use crate::dhcp_tap::Tap;
use crate::dhcp6::{Asking6, Given6, Held6, Keep6};
use crate::signal::Interrupt;
use crate::watch::{readable, runtime};
use netpipe_base::{Context, Error, Result};

/// The least time between two requests to renew a lease (RFC 2131 section 4.4.5).
const AGAIN: Duration = Duration::from_secs(60);

/// As long as a server may be away.
const FOREVER: Duration = Duration::from_secs(86_400 * 365);

#[derive(Debug)]
pub enum Event {
    Given4(Given4),
    Given6(Given6),
    /// The DHCPv4 address must not be used any more: refused, or over. Another is asked for.
    Lost4,
    Lost6,
    Woken,
}

/// Keeps addresses for as long as servers renew them.
pub struct Keeper {
    runtime: Runtime,
    v4: Option<Keep4>,
    v6: Option<Keep6>,
}

impl Keeper {
    pub fn start(
        v4: Option<(Asking, Option<Held4>)>,
        v6: Option<(Asking6<'_>, Option<Held6>)>,
    ) -> Result<Self> {
        let runtime = runtime()?;
        let (v4, v6) = runtime.block_on(async {
            let v4 = v4.map(|(asking, held)| Keep4::start(asking, held));
            let v4 = v4.transpose()?;
            let v6 = match v6 {
                Some((asking, held)) => Some(Keep6::start(&asking, held.as_ref()).await?),
                None => None,
            };
            Ok::<_, Error>((v4, v6))
        })?;
        Ok(Self { runtime, v4, v6 })
    }

    /// Keeps this DHCPv4 lease from now on, or asks for one after a pause.
    pub fn keep4(&mut self, held: Option<Held4>) -> Result<()> {
        if let Some(kept) = &mut self.v4 {
            kept.state = match held {
                Some(held) => State::Held(Renewal::of(&held)?),
                None => State::Lost(Instant::now() + PAUSE),
            };
        }
        Ok(())
    }

    pub fn next(&mut self, watched: &[BorrowedFd<'_>], interrupt: &Interrupt) -> Result<Event> {
        interrupt.check()?;
        let Self { runtime, v4, v6 } = self;
        runtime.block_on(async {
            tokio::select! {
                biased;
                error = stopped(interrupt) => Err(error),
                () = any_ready(watched) => Ok(Event::Woken),
                Some(event) = OptionFuture::from(v4.as_mut().map(Keep4::next)) => event,
                Some(event) = OptionFuture::from(v6.as_mut().map(Keep6::next)) => Ok(event),
            }
        })
    }
}

async fn any_ready(watched: &[BorrowedFd<'_>]) {
    let each = watched.iter().map(|fd| {
        Box::pin(async move {
            match readable(*fd) {
                Ok(fd) => drop(fd.readable().await),
                Err(_) => pending().await,
            }
        })
    });
    let each: Vec<_> = each.collect();
    match each.is_empty() {
        true => pending().await,
        false => drop(futures_util::future::select_all(each).await),
    }
}

/// A client whose request under way continues when something else wakes the holder.
struct Keep4 {
    asking: Asking,
    tap: Tap,
    state: State,
}

enum State {
    Held(Renewal),
    Asked(Pin<Box<dyn Future<Output = Result<Option<Given4>>> + Send>>),
    /// Until another is asked for.
    Lost(Instant),
}

impl Keep4 {
    fn start(asking: Asking, held: Option<Held4>) -> Result<Self> {
        let cannot = || format!("cannot watch `{}`", asking.dev);
        // Found out while somebody hears of it: renewals come from that port.
        if let Err(error) = open(&asking, Ipv4Addr::UNSPECIFIED)
            && error.kind() == ErrorKind::PermissionDenied
        {
            let cannot = Error::failed("cannot send from port 68").because(error);
            return Err(cannot.hint("give this process the capability CAP_NET_BIND_SERVICE"));
        }
        Ok(Self {
            tap: Tap::open(asking.link).or_failed(cannot)?,
            asking,
            state: match held {
                Some(held) => State::Held(Renewal::of(&held)?),
                None => State::Lost(Instant::now()),
            },
        })
    }

    async fn next(&mut self) -> Result<Event> {
        loop {
            match &mut self.state {
                State::Held(renewal) => {
                    let Some(given) = renewal.next(&self.asking, &mut self.tap).await? else {
                        self.state = State::Lost(Instant::now());
                        return Ok(Event::Lost4);
                    };
                    return self.take(given);
                }
                State::Asked(answer) => match answer.await {
                    Ok(Some(given)) => return self.take(given),
                    Ok(None) | Err(_) => self.state = State::Lost(Instant::now() + PAUSE),
                },
                State::Lost(until) => {
                    sleep_until(*until).await;
                    let asking = self.asking.clone();
                    let answer = async move { asked(&asking, None, FOREVER, false, 1).await };
                    self.state = State::Asked(Box::pin(answer));
                }
            }
        }
    }

    fn take(&mut self, given: Given4) -> Result<Event> {
        self.state = State::Held(Renewal::of(&Held4::from(&given))?);
        Ok(Event::Given4(given))
    }
}

/// Asks for more time for a lease now: its server first, then any. None if it is refused, or if
/// there is no answer as long as a server that knows the address may take.
pub fn renew(asking: &Asking, held: &Held4, interrupt: &Interrupt) -> Result<Option<Given4>> {
    interrupt.check()?;
    let held = Held4 {
        left: (0, 2, 4),
        ..*held
    };
    runtime()?.block_on(async {
        let cannot = || format!("cannot watch `{}`", asking.dev);
        let mut tap = Tap::open(asking.link).or_failed(cannot)?;
        let mut renewal = Renewal::of(&held)?;
        tokio::select! {
            biased;
            error = stopped(interrupt) => Err(error),
            given = renewal.next(asking, &mut tap) => given,
        }
    })
}

/// A lease on its way to being renewed. Times are those of the clock that goes on while the
/// machine sleeps, as the server's does.
struct Renewal {
    held: Held4,
    /// When it is to be renewed at its server, at any, and over.
    times: (Duration, Duration, Duration),
    /// The question that is open: its number, and when it is asked again.
    open: Option<(u32, Duration)>,
    /// The pause after the next request for a lease that was overdue from the start. It doubles up to
    /// [`AGAIN`], since a server that has lost its leases should hear of this one soon after its return.
    overdue: Option<Duration>,
    /// Open until there is an answer, or the kernel would tell the server that nobody listens.
    socket: Option<UdpSocket>,
}

impl Renewal {
    fn of(held: &Held4) -> Result<Self> {
        let now = uptime()?;
        let after = |seconds: u32| now + Duration::from_secs(seconds.into());
        let (renew, rebind, over) = held.left;
        Ok(Self {
            held: *held,
            times: (after(renew), after(rebind), after(over)),
            open: None,
            overdue: (rebind == 0).then_some(PAUSE),
            socket: None,
        })
    }

    /// The lease as it is renewed; none if it is lost.
    async fn next(&mut self, asking: &Asking, tap: &mut Tap) -> Result<Option<Given4>> {
        loop {
            let now = uptime()?;
            let (renew, rebind, over) = self.times;
            if now >= over {
                return Ok(None);
            }
            let is_due = self.open.is_none_or(|(_, again)| now >= again);
            if now >= renew && is_due {
                let (server, end) = match now < rebind {
                    true => (Some(self.held.server), rebind),
                    false => (None, over),
                };
                let xid = number();
                match self.ask(asking, server, xid) {
                    // Somebody took the address off the link.
                    Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => {
                        return Ok(None);
                    }
                    // A link that is down may be up again.
                    Ok(()) | Err(_) => {}
                }
                let again = now + self.overdue.unwrap_or(((end - now) / 2).max(AGAIN));
                self.overdue = self.overdue.map(|pause| AGAIN.min(pause * 2));
                self.open = Some((xid, again.min(end)));
            }
            let (xid, until) = self.open.unzip();
            tokio::select! {
                biased;
                given = tap.answer(xid) => return Ok(given),
                done = sleep_to(until.unwrap_or(renew)) => done?,
            }
        }
    }

    /// Asks for more time: its server, or all there are. Neither the server nor the address is
    /// named in an option (RFC 2131 section 4.3.2).
    fn ask(&mut self, asking: &Asking, server: Option<Ipv4Addr>, xid: u32) -> std::io::Result<()> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => open(asking, self.held.address)?,
        };
        let message = build(asking, REQUEST, xid, self.held.address, &[]);
        let to = server.unwrap_or(Ipv4Addr::BROADCAST);
        let sent = socket.send_to(&message, (to, 67));
        self.socket = Some(socket);
        sent.map(drop)
    }
}

/// A socket that sends from an address by a link.
fn open(asking: &Asking, from: Ipv4Addr) -> std::io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    setsockopt(&socket, sockopt::ReuseAddr, &true)?;
    setsockopt(&socket, sockopt::Broadcast, &true)?;
    let dev = asking.dev.as_str().into();
    setsockopt(&socket, sockopt::BindToDevice, &dev)?;
    let own = SockaddrIn::from(SocketAddrV4::new(from, 68));
    bind(socket.as_raw_fd(), &own)?;
    Ok(socket.into())
}

fn uptime() -> Result<Duration> {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from)
        .or_failed(|| "cannot read the clock".into())
}

/// Sleeps until that clock says so.
async fn sleep_to(time: Duration) -> Result<()> {
    let cannot = || "cannot wait for the time of a lease".to_owned();
    let kind = timerfd::ClockId::CLOCK_BOOTTIME;
    let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
    let timer = TimerFd::new(kind, flags).or_failed(cannot)?;
    let at = Expiration::OneShot(TimeSpec::from_duration(time));
    timer
        .set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)
        .or_failed(cannot)?;
    let timer = readable(OwnedFd::from(timer)).or_failed(cannot)?;
    timer.readable().await.map(drop).or_failed(cannot)
}
