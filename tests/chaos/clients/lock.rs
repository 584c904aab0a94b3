//! A client that takes a lock, writes what the lock guards, and releases it or lets its lease expire.

use std::sync::Arc;
use std::time::Duration;

use netpipe_store::proto::v3lockpb::lock_client::LockClient;
use netpipe_store::proto::v3lockpb::{LockRequest, UnlockRequest};

use super::connection::Connection;
use super::lease::{grant, renew, revoke};
use super::{SharedRunState, sleep_random};
use crate::history::{LockHold, Op, RunNanos, TxnCondition, TxnStep, TxnStepResult};

/// How long to wait for a lock.
const LONGEST: Duration = Duration::from_secs(6);
const SECOND: RunNanos = 1_000_000_000;

pub async fn run(stage: Arc<SharedRunState>, client: usize) {
    let mut rng = stage.rng(client);
    let mut connection = Connection::new(&stage, client);
    while !stage.is_over() {
        let name = format!("lock/{}", rng.u8(0..2));
        if once(&stage, client, &mut rng, &mut connection, &name).await.is_none() {
            connection.switch_to_next_member();
            sleep_random(&mut rng, 100).await;
        }
        sleep_random(&mut rng, 100).await;
    }
}

async fn once(
    stage: &SharedRunState,
    client: usize,
    rng: &mut fastrand::Rng,
    connection: &mut Connection,
    name: &str,
) -> Option<()> {
    let mut renewed = stage.now();
    let (lease, ttl) = grant(connection.channel(), 4).await?;
    let request = LockRequest { name: name.into(), lease };
    let mut locks = LockClient::new(connection.channel());
    let mut locking = Box::pin(tokio::time::timeout(LONGEST, locks.lock(request)));
    let locked = loop {
        // Keep the lease alive while waiting in the queue.
        let asked = stage.now();
        tokio::select! {
            locked = &mut locking => break locked.ok()?.ok()?.into_inner(),
            () = tokio::time::sleep(Duration::from_millis(900)) => (),
        }
        if renew(connection.channel(), lease).await? > 0 {
            renewed = asked;
        }
    };
    let from = stage.now();
    let key = String::from_utf8(locked.key).ok()?;
    let created = created(stage, client, connection, &key).await;
    for _ in 0..rng.u8(1..5) {
        guarded(stage, client, connection, name, &key, created).await;
        sleep_random(rng, 60).await;
    }
    let ends = renewed + SECOND * RunNanos::try_from(ttl).unwrap_or(0);
    let until = stage.now().min(ends);
    stage.history().holds.push(LockHold {
        client,
        name: name.into(),
        key: key.clone(),
        revision: locked.header?.revision,
        from,
        until: until.max(from),
    });
    match rng.u8(0..4) {
        // Abandon the lock, so that its lease expires.
        0 => (),
        1 => drop(revoke(connection.channel(), lease).await),
        _ => {
            let request = UnlockRequest { key: key.into() };
            let mut locks = LockClient::new(connection.channel());
            let _ = tokio::time::timeout(LONGEST, locks.unlock(request)).await;
        }
    }
    Some(())
}

/// The creation revision of the client's queue key.
async fn created(
    stage: &SharedRunState,
    client: usize,
    connection: &mut Connection,
    key: &str,
) -> Option<i64> {
    let look = Op::new(client, vec![TxnStep::Get(key.into())]);
    let answer = connection.run_and_record(stage, look).await?;
    match answer.outcomes.first()? {
        TxnStepResult::Got(pairs) => Some(pairs.first()?.create),
        _ => None,
    }
}

/// Writes what the lock guards, on condition that the client's queue key still exists.
async fn guarded(
    stage: &SharedRunState,
    client: usize,
    connection: &mut Connection,
    name: &str,
    key: &str,
    created: Option<i64>,
) {
    let Some(created) = created else { return };
    let put = TxnStep::Put(format!("guard/{name}"), stage.next_unique_value(), 0);
    let op =
        Op { when: vec![TxnCondition::Created(key.into(), created)], ..Op::new(client, vec![put]) };
    connection.run_and_record(stage, op).await;
}
