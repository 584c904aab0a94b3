//! The lease in a shared store under which other hosts see this agent and its services.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use crate::agent::inbox::locked;
use crate::agent::queue::Outcome;
use crate::error::Result;
use crate::ops::{Context, Remote};
use crate::registry::{host, keys, service};
use netpipe_store::{Kv, LeaseId, Op, Txn};

/// The time after which others know that a host is gone, in seconds.
const TTL: i64 = 10;

const RENEW: Duration = Duration::from_secs(3);

/// The pause after a failure: the lease may outlast a change of the store's leader.
const AGAIN: Duration = Duration::from_secs(1);

/// How long the agent waits at its end for the lease to be revoked; otherwise it expires.
const GOODBYE: Duration = Duration::from_secs(1);

/// Names of services with their addresses.
pub(super) type Services = BTreeSet<(String, SocketAddr)>;

#[derive(Default)]
pub(super) struct Presence(Mutex<Session>);

#[derive(Default)]
struct Session {
    /// The whole store: services are not below netpipe's prefix.
    kv: Option<Box<dyn Kv>>,
    lease: LeaseId,
    /// The key and value of this agent.
    agent: Option<(Vec<u8>, Vec<u8>)>,
    /// The services under this lease; `None` until the agent's key is.
    published: Option<Services>,
}

impl Presence {
    /// Keeps this host registered, with exactly these services; takes a new lease when one expires.
    pub(super) fn renew(&self, ctx: &Context, services: &Services) -> Outcome {
        let mut session = locked(&self.0);
        let Some(remote) = &ctx.remote else {
            *session = Session::default();
            return Outcome::Done;
        };
        match session.renew(ctx, remote, services) {
            Ok(()) => Outcome::Again(RENEW),
            // The store's silence is reported under a key of its own.
            Err(error) if error.kind() == crate::error::Kind::Unreachable => {
                tracing::debug!("other hosts do not see this one: {error}");
                Outcome::Again(AGAIN)
            }
            Err(error) => {
                tracing::warn!("this host or its services are not announced: {error}");
                Outcome::Again(RENEW)
            }
        }
    }

    pub(super) fn leave(&self) {
        let Session { kv, lease, .. } = std::mem::take(&mut *locked(&self.0));
        let (done, revoked) = mpsc::channel();
        std::thread::spawn(move || done.send(kv.map(|kv| kv.lease_revoke(lease).is_ok())));
        let _ = revoked.recv_timeout(GOODBYE);
    }
}

impl Session {
    fn renew(&mut self, ctx: &Context, remote: &Remote, services: &Services) -> Result<()> {
        let whole = |key: &[u8]| [remote.prefix.as_bytes(), key].concat();
        let kv = match &mut self.kv {
            Some(kv) => kv,
            none => none.insert(remote.access.open("", whole(&keys::mark(&ctx.host)))?),
        };
        let (key, value) = match &mut self.agent {
            Some(agent) => agent,
            none => none.insert(host::agent(&ctx.host)?),
        };
        if self.lease == 0 || kv.lease_keepalive(self.lease)? == 0 {
            (self.lease, self.published) = (kv.lease_grant(TTL, 0)?.id, None);
        }
        let (lease, write) = (self.lease, |op| kv.txn(&Txn::all([op])));
        // A machine with the same name may have been started by mistake, and have taken the key along.
        let cache = ctx.cache.as_ref().filter(|cache| cache.is_current());
        let is_lost = cache.is_some_and(|cache| cache.read(|all| all.get(key).is_none()));
        if self.published.is_none() || is_lost {
            write(Op::put_leased(whole(key), value.clone(), lease))?;
        }
        let published = self.published.get_or_insert_default();
        for one in published.clone().symmetric_difference(services) {
            let (name, address) = (&one.0, one.1.to_string());
            let key = service::key(name, &address, lease);
            if services.contains(one) {
                write(Op::put_leased(key, service::value(&address), lease))?;
                published.insert(one.clone());
            } else {
                write(Op::delete(key))?;
                published.remove(one);
            }
        }
        Ok(())
    }
}
