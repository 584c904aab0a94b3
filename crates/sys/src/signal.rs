//! Signals that ask netpipe to stop: noted here, acted on between steps.

use std::ffi::c_int;
use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::unistd::alarm;

use netpipe_base::{Context, Error, Result};

const STOPPING: [Signal; 3] = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP];

static ARRIVED: AtomicI32 = AtomicI32::new(0);

/// The descriptor that wakes who sleeps on [`Interrupt::stream`]; it stays open.
static WAKER: AtomicI32 = AtomicI32::new(-1);

/// Remembers whether SIGINT, SIGTERM or SIGHUP arrived. Cheap to ask; a waiter can
/// sleep on [`Interrupt::stream`], which becomes readable when one does.
#[derive(Debug, Clone, Default)]
pub struct Interrupt {
    stream: Option<Arc<UnixStream>>,
}

/// Paces the attempts at something that no event announces: `while !is_done() && deadline.wait()? {}`.
#[derive(Debug)]
pub struct Deadline {
    interrupt: Interrupt,
    end: Instant,
    interval: Duration,
}

impl Deadline {
    /// Sleeps until the next attempt is due, or returns false at once if the time is up. Fails after a signal.
    pub fn wait(&self) -> Result<bool> {
        match self.end.checked_duration_since(Instant::now()) {
            Some(left) => self.interrupt.pause(self.interval.min(left)).map(|()| true),
            None => Ok(false),
        }
    }
}

/// Has [`note`] called when the signal arrives.
fn handle(signal: Signal) -> Result<()> {
    let handler = SigHandler::Handler(note);
    let action = SigAction::new(handler, SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler does nothing but what signal-safety(7) allows.
    #[allow(unsafe_code)]
    unsafe { sigaction(signal, &action) }.or_failed(|| format!("cannot handle signal {signal}"))?;
    Ok(())
}

impl Interrupt {
    pub fn install() -> Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let (stream, waker) = socketpair(AddressFamily::Unix, SockType::Stream, None, flags)
            .or_failed(|| "cannot create a signal pipe".into())?;
        WAKER.store(waker.into_raw_fd(), Ordering::SeqCst);
        STOPPING.into_iter().try_for_each(handle)?;
        Ok(Self {
            stream: Some(Arc::new(stream.into())),
        })
    }

    /// Lets signals end the process again, and fails if one has arrived: exec(2) would forget it.
    pub fn release(&self) -> Result<()> {
        let action = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
        for signal in STOPPING {
            // SAFETY: the default action runs no code of this process.
            #[allow(unsafe_code)]
            let _ = unsafe { sigaction(signal, &action) };
        }
        self.check()
    }

    /// Has SIGALRM arrive after a while, for what must end by itself before somebody kills it.
    pub fn end_after(&self, seconds: u32) -> Result<()> {
        handle(Signal::SIGALRM)?;
        alarm::set(seconds);
        Ok(())
    }

    fn arrived(&self) -> c_int {
        self.stream
            .as_ref()
            .map_or(0, |_| ARRIVED.load(Ordering::SeqCst))
    }

    pub fn check(&self) -> Result<()> {
        match self.arrived() {
            0 => Ok(()),
            signal => Err(Error::interrupted(signal)),
        }
    }

    /// A descriptor that becomes readable when a signal arrives; none if no signal is handled.
    pub fn stream(&self) -> Option<&UnixStream> {
        self.stream.as_deref()
    }

    /// Waits until `ready` is readable or its other end closed, at most so long; whether
    /// it came to that.
    pub fn wait_for(&self, ready: &impl AsFd, patience: Duration) -> Result<bool> {
        self.wait_until(ready, PollFlags::POLLIN, patience)
    }

    /// The same until bytes can be written to `ready`.
    pub fn wait_for_room(&self, ready: &impl AsFd, patience: Duration) -> Result<bool> {
        self.wait_until(ready, PollFlags::POLLOUT, patience)
    }

    fn wait_until(&self, ready: &impl AsFd, what: PollFlags, patience: Duration) -> Result<bool> {
        let deadline = Instant::now() + patience;
        loop {
            self.check()?;
            let left = deadline.saturating_duration_since(Instant::now());
            let mut fds = vec![PollFd::new(ready.as_fd(), what)];
            fds.extend(
                self.stream()
                    .map(|s| PollFd::new(s.as_fd(), PollFlags::POLLIN)),
            );
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            match poll(&mut fds, timeout) {
                Ok(0) if left.is_zero() => return Ok(false),
                Ok(_) if fds[0].any().unwrap_or(false) => return Ok(true),
                // The byte may belong to a signal that was cleared.
                Ok(1..) if self.check().is_ok() => self.drain(),
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(Error::failed("cannot wait").because(errno)),
            }
        }
    }

    pub fn deadline(&self, timeout: Duration, interval: Duration) -> Deadline {
        Deadline {
            interrupt: self.clone(),
            end: Instant::now() + timeout,
            interval,
        }
    }

    pub fn pause(&self, length: Duration) -> Result<()> {
        let slept = self.sleep(&[], Some(Instant::now() + length));
        slept.or_failed(|| "cannot wait".into())?;
        self.check()
    }

    /// Sleeps until one of these can be read, a signal arrives, or the time has come; without
    /// an end, as long as it takes. The caller looks for itself what it was.
    pub fn sleep(&self, watched: &[BorrowedFd<'_>], end: Option<Instant>) -> nix::Result<()> {
        let own = self.stream().map(AsFd::as_fd);
        let all = watched.iter().copied().chain(own);
        let mut fds: Vec<_> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut fds, poll_timeout(end, Instant::now())) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Forgets the signals so far: called once their undo is done.
    pub fn clear(&self) {
        if self.stream().is_some() {
            ARRIVED.store(0, Ordering::SeqCst);
            self.drain();
            if ARRIVED.load(Ordering::SeqCst) != 0 {
                // It came in between, and its wake-up may be gone.
                wake();
            }
        }
    }

    fn drain(&self) {
        if let Some(mut stream) = self.stream() {
            let mut bin = [0; 16];
            while matches!(stream.read(&mut bin), Ok(1..)) {}
        }
    }
}

/// The time left in whole milliseconds, rounded up: rounded down, the last one would be
/// spent in a busy loop.
fn poll_timeout(end: Option<Instant>, now: Instant) -> PollTimeout {
    let Some(end) = end else {
        return PollTimeout::NONE;
    };
    let left = end.saturating_duration_since(now);
    if left.is_zero() {
        return PollTimeout::ZERO;
    }
    PollTimeout::try_from(left + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}

/// The handler. The order matters: the flag is up before a sleeper wakes.
extern "C" fn note(signal: c_int) {
    let errno = Errno::last_raw();
    ARRIVED.store(signal, Ordering::SeqCst);
    wake();
    // The code that was interrupted may be about to read its own.
    Errno::set_raw(errno);
}

/// Wakes who sleeps on the socket; async-signal-safe (signal-safety(7) has send).
fn wake() {
    let waker = WAKER.load(Ordering::SeqCst);
    // SAFETY: one byte of a static is read. A full socket takes no more, and wakes anyway.
    #[allow(unsafe_code)]
    unsafe {
        libc::send(waker, c"!".as_ptr().cast(), 1, libc::MSG_NOSIGNAL);
    }
}

#[cfg(test)]
mod tests {
    use super::{Interrupt, poll_timeout};
    use nix::poll::PollTimeout;
    use nix::sys::signal::{Signal, raise};
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    #[test]
    fn the_time_left_is_rounded_up_and_bounded() {
        let now = Instant::now();
        let after = |left| poll_timeout(Some(now + left), now);
        assert_eq!(poll_timeout(None, now), PollTimeout::NONE);
        assert_eq!(after(Duration::ZERO), PollTimeout::ZERO);
        assert_eq!(after(Duration::from_micros(10)), PollTimeout::from(1u8));
        assert_eq!(after(Duration::from_secs(86_400 * 365)), PollTimeout::MAX);
        let past = now.checked_sub(Duration::from_secs(1)).unwrap_or(now);
        assert_eq!(poll_timeout(Some(past), now), PollTimeout::ZERO);
    }

    #[test]
    fn a_deadline_cuts_its_last_interval_short() {
        let (began, timeout) = (Instant::now(), Duration::from_millis(20));
        let deadline = Interrupt::default().deadline(timeout, Duration::from_hours(1));
        while deadline.wait().unwrap() {}
        assert!(began.elapsed() >= timeout);
    }

    #[test]
    fn a_signal_is_noted_and_wakes_until_it_is_cleared() {
        let (never, _other) = UnixStream::pair().unwrap();
        let interrupt = Interrupt::install().unwrap();
        interrupt.check().unwrap();
        for signal in [Signal::SIGHUP, Signal::SIGTERM] {
            raise(signal).unwrap();
            let error = interrupt.check().unwrap_err();
            assert_eq!(error.exit_code(), 128 + signal as i32);
            interrupt
                .wait_for(&never, Duration::from_secs(60))
                .unwrap_err();
            let minute = Duration::from_mins(1);
            interrupt.deadline(minute, minute).wait().unwrap_err();
            Interrupt::default().check().unwrap();
            interrupt.clear();
            assert!(!interrupt.wait_for(&never, Duration::ZERO).unwrap());
        }
        let other = std::thread::spawn(|| raise(Signal::SIGINT).unwrap());
        let asleep = interrupt.wait_for(&never, Duration::from_secs(60));
        assert_eq!(asleep.unwrap_err().exit_code(), 130);
        other.join().unwrap();
    }
}
