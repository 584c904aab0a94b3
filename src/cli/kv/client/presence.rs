//! The agent among the hosts of a shared store: a lease says that it is there.

use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::changes::Changes;
use super::lease::{AGAIN, keep_alive};
use super::prelude::*;
use super::service;
use crate::agent::{Announced, Hear, Heard, Others, Told};
use crate::registry::{host, keys};
use netpipe_store::types::prefix_end;

/// The time after which others know that a host is gone, in seconds.
const TTL: i64 = 10;

/// The pause before a store is tried again that could not be reached, or refused.
const LATER: Duration = Duration::from_secs(10);

/// How long the agent waits at its end for the store to forget it: then it is known after the lease.
const GOODBYE: Duration = Duration::from_secs(1);

/// The thread that speaks with the others, as long as the value lives.
pub struct Presence {
    services: Option<watch::Sender<BTreeSet<Announced>>>,
    ended: mpsc::Receiver<()>,
}

impl Others for Presence {
    fn announce(&self, services: BTreeSet<Announced>) {
        if let Some(told) = &self.services {
            told.send_if_modified(|known| {
                let is_new = *known != services;
                *known = services;
                is_new
            });
        }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.services = None;
        let _ = self.ended.recv_timeout(GOODBYE);
    }
}

/// An agent as the others see it.
struct Own {
    prefix: String,
    name: String,
    key: Vec<u8>,
    value: Vec<u8>,
    /// Told when somebody has removed the key.
    lost: Notify,
}

/// Tells the hosts of a shared store that this one has an agent, and `hear`s of theirs.
pub fn start(shared: &crate::ops::Remote, name: &str, hear: Hear) -> Result<Presence> {
    let (key, value) = host::agent(name)?;
    let own = Own {
        key: [shared.prefix.as_bytes(), &key].concat(),
        value,
        name: name.to_owned(),
        prefix: shared.prefix.clone(),
        lost: Notify::new(),
    };
    let access = shared.access.clone();
    let (services, mut wanted) = watch::channel(BTreeSet::new());
    let (ending, ended) = mpsc::channel();
    std::thread::spawn(move || {
        let _ending = ending;
        let mut known = None;
        while wanted.has_changed().is_ok() {
            let work = Server::new(access.clone(), None).and_then(|server| {
                server.run(|remote| work(remote, &own, &mut wanted, (&hear, &mut known)))
            });
            match work {
                Ok(()) => return,
                Err(error) => tracing::debug!("other hosts do not see this one: {error}"),
            }
            std::thread::sleep(LATER);
        }
    });
    Ok(Presence {
        services: Some(services),
        ended,
    })
}

async fn work(
    remote: Remote,
    own: &Own,
    wanted: &mut watch::Receiver<BTreeSet<Announced>>,
    (hear, known): (&Hear, &mut Option<BTreeSet<String>>),
) -> Result<()> {
    tokio::select! {
        done = attend(&remote, own, wanted) => done,
        () = follow(&remote, own, hear, known) => Ok(()),
        () = watch_own(&remote, own, hear) => Ok(()),
    }
}

/// Tells of each change of this host's attachments.
async fn watch_own(remote: &Remote, own: &Own, hear: &Hear) {
    let prefix = [own.prefix.as_bytes(), &keys::attachments(&own.name)].concat();
    let range = (prefix.clone(), prefix_end(&prefix));
    let mut changes = Changes::new(remote, range).without_keys();
    loop {
        match changes.next().await {
            Ok(_) => hear(Heard::Attachments),
            Err(_) => sleep(AGAIN).await,
        }
    }
}

/// Is there under one lease after the other, until the agent ends.
async fn attend(
    remote: &Remote,
    own: &Own,
    wanted: &mut watch::Receiver<BTreeSet<Announced>>,
) -> Result<()> {
    loop {
        let request = pb::LeaseGrantRequest { ttl: TTL, id: 0 };
        let lease = rpc!(remote.ask(lease.lease_grant(request)))?.id;
        let request = pb::PutRequest {
            key: own.key.clone(),
            value: own.value.clone(),
            lease,
            ..pb::PutRequest::default()
        };
        rpc!(remote.ask(kv.put(request)))?;
        tokio::select! {
            ended = keep_alive(remote, lease, |_| Ok(())) => {
                tracing::info!("this host appears again: {ended:?}");
            }
            // A machine with the same name may have been started by mistake, and have gone.
            () = own.lost.notified() => {}
            () = announce(remote, lease, wanted) => {
                let request = pb::LeaseRevokeRequest { id: lease };
                return rpc!(remote.ask(lease.lease_revoke(request))).map(drop);
            }
        }
    }
}

/// Keeps the services of this host in the store, under a lease; returns when the agent ends.
async fn announce(remote: &Remote, lease: i64, wanted: &mut watch::Receiver<BTreeSet<Announced>>) {
    let mut told = BTreeSet::new();
    loop {
        let now = wanted.borrow_and_update().clone();
        let is_over = match change(remote, lease, &mut told, &now).await {
            Ok(()) => wanted.changed().await.is_err(),
            Err(error) => {
                tracing::warn!("the services of this host's containers are not announced: {error}");
                matches!(timeout(LATER, wanted.changed()).await, Ok(Err(_)))
            }
        };
        if is_over {
            return;
        }
    }
}

async fn change(
    remote: &Remote,
    lease: i64,
    told: &mut BTreeSet<Announced>,
    now: &BTreeSet<Announced>,
) -> Result<()> {
    for gone in told.difference(now).cloned().collect::<Vec<_>>() {
        let request = pb::DeleteRangeRequest {
            key: service::key(&gone.service, &gone.address, lease),
            ..pb::DeleteRangeRequest::default()
        };
        rpc!(remote.ask(kv.delete_range(request)))?;
        told.remove(&gone);
    }
    for new in now.difference(told).cloned().collect::<Vec<_>>() {
        service::put(remote, &new.service, &new.address, lease).await?;
        told.insert(new);
    }
    Ok(())
}

/// Hears which other hosts come and go; `known` are those that were there last.
async fn follow(remote: &Remote, own: &Own, hear: &Hear, known: &mut Option<BTreeSet<String>>) {
    let prefix = [own.prefix.as_bytes(), &keys::agents()].concat();
    let range = (prefix.clone(), prefix_end(&prefix));
    let mut changes = Changes::new(remote, range);
    loop {
        let Ok(found) = changes.next().await else {
            sleep(AGAIN).await;
            continue;
        };
        let names = found.kvs.iter();
        let names = names.filter_map(|kv| keys::parse_agent(kv.key.get(own.prefix.len()..)?));
        let mut now: BTreeSet<String> = names.collect();
        if !now.remove(&own.name) && known.is_some() {
            own.lost.notify_one();
        }
        if let Some(before) = known {
            let tell = |event, name: &String| hear(Heard::Told(Told::of_host(event, name)));
            before
                .difference(&now)
                .for_each(|name| tell("host-left", name));
            now.difference(before)
                .for_each(|name| tell("host-joined", name));
        }
        *known = Some(now);
    }
}
