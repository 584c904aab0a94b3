//! A lease that is kept alive while a lock or an office is held.

use std::future::Future;
use std::pin::Pin;

use nix::sys::signal::Signal;
use tokio::signal::unix::{Signal as Arrivals, SignalKind, signal};

use super::lease::{AGAIN, keep_alive};
use super::prelude::*;
use netpipe_base::Kind;

/// The signals that end a verb.
pub struct Signals {
    interrupted: Arrivals,
    terminated: Arrivals,
    hung_up: Arrivals,
}

impl Signals {
    /// Takes them over.
    pub fn handle() -> Result<Self> {
        let handle = |kind| signal(kind).or_failed(|| "cannot handle signals".into());
        Ok(Self {
            interrupted: handle(SignalKind::interrupt())?,
            terminated: handle(SignalKind::terminate())?,
            hung_up: handle(SignalKind::hangup())?,
        })
    }

    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupted.recv() => Signal::SIGINT,
            _ = self.terminated.recv() => Signal::SIGTERM,
            _ = self.hung_up.recv() => Signal::SIGHUP,
        }
    }
}

/// A lease that lives as long as this is asked for what happens, and the signals that end it.
pub struct Session<'a> {
    remote: &'a Remote,
    lease: i64,
    alive: Pin<Box<dyn Future<Output = Result<()>> + 'a>>,
    lost: bool,
    signals: Signals,
}

#[derive(Debug)]
pub enum Stop {
    Signal(Signal),
    /// The lease has ended, and all that was held with it.
    Lost(Error),
}

impl<'a> Session<'a> {
    /// Grants the lease, and takes the signals over.
    pub async fn begin(remote: &'a Remote, ttl: i64) -> Result<Self> {
        let signals = Signals::handle()?;
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // One that was granted without an answer ends by itself.
        let lease = rpc!(remote.ask(lease.lease_grant(request)))?.id;
        Ok(Self {
            remote,
            lease,
            alive: Box::pin(keep_alive(remote, lease, |_| Ok(()))),
            lost: false,
            signals,
        })
    }

    /// The same once there has been a session: behind one address there may be a cluster that has just
    /// lost its leader.
    async fn begin_again(remote: &'a Remote, ttl: i64) -> Result<Self> {
        loop {
            match Self::begin(remote, ttl).await {
                Err(error) if error.kind() == Kind::Unreachable => {
                    tokio::time::sleep(AGAIN).await;
                }
                begun => return begun,
            }
        }
    }

    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// Takes a place in a queue, which `ask` does for a lease, and waits for its turn. If the member
    /// that was asked goes away, another one is asked for a place with another lease: the first may
    /// still clear the old place away.
    pub async fn in_turn<T, F>(
        remote: &'a Remote,
        ttl: i64,
        ask: impl Fn(i64) -> F,
    ) -> Result<(Self, T)>
    where
        F: Future<Output = Result<T>>,
    {
        let mut signals = Signals::handle()?;
        let mut session = Self::begin(remote, ttl).await?;
        loop {
            let turn = ask(session.lease);
            let mut error = match session.until(turn).await {
                Ok(held) => return Ok((session, held)),
                Err(error) => error,
            };
            let again = error.kind() == Kind::Unreachable;
            if again {
                let pause = session.until(async {
                    tokio::time::sleep(AGAIN).await;
                    Ok(())
                });
                if let Err(signal) = pause.await {
                    error = signal;
                }
            }
            let _ = session.end().await;
            if !again || matches!(error.kind(), Kind::Interrupted(_)) {
                return Err(error);
            }
            tracing::info!("rejoining the queue: {error}");
            session = tokio::select! {
                begun = Self::begin_again(remote, ttl) => begun?,
                signal = signals.next() => return Err(Error::interrupted(signal as i32)),
            };
        }
    }

    /// Waits for a reason to stop, and keeps the lease alive meanwhile; once it is lost, for a
    /// signal.
    pub async fn stop(&mut self) -> Stop {
        tokio::select! {
            signal = self.signals.next() => Stop::Signal(signal),
            ended = &mut self.alive, if !self.lost => {
                self.lost = true;
                Stop::Lost(match ended {
                    Ok(()) => Error::failed("the session expired"),
                    Err(error) => error,
                })
            }
        }
    }

    /// Waits for `work`, and keeps the lease alive meanwhile.
    pub async fn until<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            done = work => done,
            stop = self.stop() => Err(match stop {
                Stop::Signal(signal) => Error::interrupted(signal as i32),
                Stop::Lost(error) => error,
            }),
        }
    }

    /// Ends the lease, and with it all that is held: at once, and not when its time is over.
    pub async fn end(self) -> Result<()> {
        let Self { remote, lease, .. } = self;
        match rpc!(remote.call(lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }))) {
            Err(error) if error.kind() != Kind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
