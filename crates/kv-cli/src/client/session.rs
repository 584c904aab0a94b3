//! A lease that is kept alive while a lock or an office is held.

use std::future::Future;
use std::pin::Pin;

use nix::sys::signal::Signal;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};

use super::lease::{RETRY_INTERVAL, run_keep_alive_loop};
use super::prelude::*;
use netpipe_base::ErrorKind;

/// The signals that end a verb.
pub struct TerminationSignals {
    interrupted: SignalStream,
    terminated: SignalStream,
    hung_up: SignalStream,
}

impl TerminationSignals {
    /// Takes them over.
    pub fn install_handlers() -> Result<Self> {
        let handle = |kind| signal(kind).or_fail_with(|| "cannot handle signals".into());
        Ok(Self {
            interrupted: handle(SignalKind::interrupt())?,
            terminated: handle(SignalKind::terminate())?,
            hung_up: handle(SignalKind::hangup())?,
        })
    }

    pub async fn wait_for_signal(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupted.recv() => Signal::SIGINT,
            _ = self.terminated.recv() => Signal::SIGTERM,
            _ = self.hung_up.recv() => Signal::SIGHUP,
        }
    }
}

/// A lease that lives as long as this is asked for what happens, and the signals that end it.
pub struct LeaseSession<'a> {
    remote: &'a KvServerConnection,
    lease: i64,
    alive: Pin<Box<dyn Future<Output = Result<()>> + 'a>>,
    lost: bool,
    signals: TerminationSignals,
}

#[derive(Debug)]
pub enum SessionStopReason {
    Signal(Signal),
    /// The lease has ended, and all that was held with it.
    Lost(Error),
}

impl<'a> LeaseSession<'a> {
    /// Grants the lease, and takes the signals over.
    pub async fn start(remote: &'a KvServerConnection, ttl: i64) -> Result<Self> {
        let signals = TerminationSignals::install_handlers()?;
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        // One that was granted without an answer ends by itself.
        let lease = call_rpc!(remote.call_with_failover(lease.lease_grant(request)))?.id;
        Ok(Self {
            remote,
            lease,
            alive: Box::pin(run_keep_alive_loop(remote, lease, |_| Ok(()))),
            lost: false,
            signals,
        })
    }

    /// The same once there has been a session: behind one address there may be a cluster that has just
    /// lost its leader.
    async fn start_with_retries(remote: &'a KvServerConnection, ttl: i64) -> Result<Self> {
        loop {
            match Self::start(remote, ttl).await {
                Err(error) if error.kind() == ErrorKind::Unreachable => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                begun => return begun,
            }
        }
    }

    pub fn lease_id(&self) -> i64 {
        self.lease
    }

    /// Takes a place in a queue, which `ask` does for a lease, and waits for its turn. If the member
    /// that was asked goes away, another one is asked for a place with another lease: the first may
    /// still clear the old place away.
    pub async fn start_and_acquire<T, F>(
        remote: &'a KvServerConnection,
        ttl: i64,
        ask: impl Fn(i64) -> F,
    ) -> Result<(Self, T)>
    where
        F: Future<Output = Result<T>>,
    {
        let mut signals = TerminationSignals::install_handlers()?;
        let mut session = Self::start(remote, ttl).await?;
        loop {
            let turn = ask(session.lease);
            let mut error = match session.run_with_keep_alive(turn).await {
                Ok(held) => return Ok((session, held)),
                Err(error) => error,
            };
            let again = error.kind() == ErrorKind::Unreachable;
            if again {
                let pause = session.run_with_keep_alive(async {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    Ok(())
                });
                if let Err(signal) = pause.await {
                    error = signal;
                }
            }
            let _ = session.revoke_lease().await;
            if !again || matches!(error.kind(), ErrorKind::Interrupted(_)) {
                return Err(error);
            }
            tracing::info!("rejoining the queue: {error}");
            session = tokio::select! {
                begun = Self::start_with_retries(remote, ttl) => begun?,
                signal = signals.wait_for_signal() => return Err(Error::interrupted(signal as i32)),
            };
        }
    }

    /// Waits for a reason to stop, and keeps the lease alive meanwhile; once it is lost, for a
    /// signal.
    pub async fn keep_alive_until_stopped(&mut self) -> SessionStopReason {
        tokio::select! {
            signal = self.signals.wait_for_signal() => SessionStopReason::Signal(signal),
            ended = &mut self.alive, if !self.lost => {
                self.lost = true;
                SessionStopReason::Lost(match ended {
                    Ok(()) => Error::failed("the session expired"),
                    Err(error) => error,
                })
            }
        }
    }

    /// Waits for `work`, and keeps the lease alive meanwhile.
    pub async fn run_with_keep_alive<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            done = work => done,
            stop = self.keep_alive_until_stopped() => Err(match stop {
                SessionStopReason::Signal(signal) => Error::interrupted(signal as i32),
                SessionStopReason::Lost(error) => error,
            }),
        }
    }

    /// Ends the lease, and with it all that is held: at once, and not when its time is over.
    pub async fn revoke_lease(self) -> Result<()> {
        let Self { remote, lease, .. } = self;
        match call_rpc!(
            remote.call_at_most_once(lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }))
        ) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
