//! A client that reads, writes, swaps and deletes a few keys.

use std::sync::Arc;

use super::connection::Connection;
use super::{SharedRunState, sleep_random};
use crate::history::{ObservedResponse, Op, TxnCondition, TxnStep, TxnStepResult};

/// How many keys the clients compete for.
const KEYS: usize = 8;

pub async fn run(stage: Arc<SharedRunState>, client: usize) {
    let mut rng = stage.rng(client);
    let mut connection = Connection::new(&stage, client);
    let mut known = vec![None; KEYS];
    while !stage.is_over() {
        let at = rng.usize(0..KEYS);
        let op = choose(&stage, client, &mut rng, at, &known);
        if let Some(answer) = connection.run_and_record(&stage, op.clone()).await {
            learn(&op, &answer, &mut known);
        }
        sleep_random(&mut rng, 30).await;
    }
}

fn key(at: usize) -> String {
    format!("r/{at}")
}

fn choose(
    stage: &SharedRunState,
    client: usize,
    rng: &mut fastrand::Rng,
    at: usize,
    known: &[Option<String>],
) -> Op {
    let read = |step| Op::new(client, vec![step]);
    let put = |at| TxnStep::Put(key(at), stage.next_unique_value(), 0);
    match rng.u8(0..100) {
        0..30 => read(TxnStep::Get(key(at))),
        30..38 => Op { stale: true, ..read(TxnStep::Get(key(at))) },
        38..42 => read(TxnStep::Prefix("r/".into())),
        42..66 => Op::new(client, vec![put(at)]),
        66..69 => Op::new(client, vec![TxnStep::Delete(key(at))]),
        69..90 => Op {
            when: vec![TxnCondition::Value(key(at), known[at].clone())],
            other: vec![TxnStep::Get(key(at))],
            ..Op::new(client, vec![put(at)])
        },
        _ => {
            let (second, third) = ((at + 1) % KEYS, (at + 3) % KEYS);
            let steps = vec![TxnStep::Get(key(third)), put(at), put(second)];
            Op::new(client, steps)
        }
    }
}

/// Remembers the keys' values for the next swap.
fn learn(op: &Op, answer: &ObservedResponse, known: &mut [Option<String>]) {
    let steps = if answer.succeeded { &op.then } else { &op.other };
    let mut note = |key: &str, value: Option<String>| {
        let at = key.strip_prefix("r/").and_then(|at| at.parse().ok());
        if let Some(slot) = at.and_then(|at: usize| known.get_mut(at)) {
            *slot = value;
        }
    };
    for (step, outcome) in steps.iter().zip(&answer.outcomes) {
        match (step, outcome) {
            (TxnStep::Put(key, value, _), _) => note(key, Some(value.clone())),
            (TxnStep::Delete(key), _) => note(key, None),
            (TxnStep::Get(key), TxnStepResult::Got(pairs)) => {
                note(key, pairs.first().map(|pair| pair.value.clone()));
            }
            _ => (),
        }
    }
}
