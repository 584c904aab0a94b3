//! A client's connection: to one member, and to the next one after a failure.

use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::mvccpb;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::response_op::Response;

use super::SharedRunState;
use crate::history::{
    ObservedKeyValue, ObservedResponse, Op, TxnCondition, TxnStep, TxnStepResult,
};

/// How long a request may take.
const LONGEST: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Connection {
    urls: Vec<String>,
    member: usize,
    channel: Channel,
}

/// A channel to a server that need not be running yet.
pub fn lazy_channel(url: &str) -> Channel {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    endpoint
        .connect_timeout(Duration::from_millis(700))
        .timeout(LONGEST)
        .tcp_nodelay(true)
        .connect_lazy()
}

impl Connection {
    /// Connects to `member` first.
    pub fn new(stage: &SharedRunState, member: usize) -> Self {
        let member = member % stage.urls.len();
        Self { urls: stage.urls.clone(), member, channel: lazy_channel(&stage.urls[member]) }
    }

    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn switch_to_next_member(&mut self) {
        self.member = (self.member + 1) % self.urls.len();
        self.channel = lazy_channel(&self.urls[self.member]);
    }

    /// Runs one operation, records it in the history, and returns the response, if any.
    pub async fn run_and_record(
        &mut self,
        stage: &SharedRunState,
        mut op: Op,
    ) -> Option<ObservedResponse> {
        op.call = stage.now();
        let answer = tokio::time::timeout(LONGEST, ask(self.channel(), &op)).await;
        match answer {
            Ok(Ok(answer)) => {
                op.back = Some(stage.now());
                op.answer = Some(answer);
            }
            _ => self.switch_to_next_member(),
        }
        let answer = op.answer.clone();
        stage.history().ops.push(op);
        if answer.is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        answer
    }
}

/// Sends an operation, by its dedicated call if there is one.
async fn ask(channel: Channel, op: &Op) -> Result<ObservedResponse, tonic::Status> {
    let mut client = KvClient::new(channel);
    let alone = |header: Option<pb::ResponseHeader>, outcome| ObservedResponse {
        revision: header.map_or(0, |header| header.revision),
        succeeded: true,
        outcomes: vec![outcome],
    };
    if let ([step], true) = (op.then.as_slice(), op.when.is_empty()) {
        return Ok(match request(step, op.stale) {
            Request::RequestRange(request) => {
                let got = client.range(request).await?.into_inner();
                alone(got.header, found(&got.kvs))
            }
            Request::RequestPut(request) => {
                let put = client.put(request).await?.into_inner();
                alone(put.header, TxnStepResult::Put)
            }
            Request::RequestDeleteRange(request) => {
                let gone = client.delete_range(request).await?.into_inner();
                let pairs = gone.prev_kvs.iter().map(key_value_from_proto).collect();
                alone(gone.header, TxnStepResult::Deleted(pairs))
            }
            Request::RequestTxn(_) => unreachable!("no step is a transaction"),
        });
    }
    let ops = |steps: &[TxnStep]| {
        let request = |step| pb::RequestOp { request: Some(request(step, op.stale)) };
        steps.iter().map(request).collect()
    };
    let txn = pb::TxnRequest {
        compare: op.when.iter().map(compare).collect(),
        success: ops(&op.then),
        failure: ops(&op.other),
    };
    let done = client.txn(txn).await?.into_inner();
    let outcomes = done.responses.into_iter();
    Ok(ObservedResponse {
        revision: done.header.map_or(0, |header| header.revision),
        succeeded: done.succeeded,
        outcomes: outcomes.map(outcome).collect(),
    })
}

fn outcome(response: pb::ResponseOp) -> TxnStepResult {
    match response.response {
        Some(Response::ResponseRange(got)) => found(&got.kvs),
        Some(Response::ResponseDeleteRange(gone)) => {
            TxnStepResult::Deleted(gone.prev_kvs.iter().map(key_value_from_proto).collect())
        }
        _ => TxnStepResult::Put,
    }
}

fn found(kvs: &[mvccpb::KeyValue]) -> TxnStepResult {
    TxnStepResult::Got(kvs.iter().map(key_value_from_proto).collect())
}

pub fn key_value_from_proto(kv: &mvccpb::KeyValue) -> ObservedKeyValue {
    ObservedKeyValue {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        value: String::from_utf8_lossy(&kv.value).into_owned(),
        create: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

fn request(step: &TxnStep, stale: bool) -> Request {
    let range = |key: &str, range_end| {
        Request::RequestRange(pb::RangeRequest {
            key: key.into(),
            range_end,
            serializable: stale,
            ..Default::default()
        })
    };
    match step {
        TxnStep::Get(key) => range(key, Vec::new()),
        TxnStep::Prefix(prefix) => {
            range(prefix, netpipe_store::prefix_range_end(prefix.as_bytes()))
        }
        TxnStep::Put(key, value, lease) => Request::RequestPut(pb::PutRequest {
            key: key.as_str().into(),
            value: value.as_str().into(),
            lease: *lease,
            ..Default::default()
        }),
        TxnStep::Delete(key) => Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.as_str().into(),
            prev_kv: true,
            ..Default::default()
        }),
    }
}

fn compare(when: &TxnCondition) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let (target, union) = match when {
        TxnCondition::Value(_, Some(value)) => {
            (CompareTarget::Value, TargetUnion::Value(value.as_str().into()))
        }
        TxnCondition::Value(_, None) => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        TxnCondition::Created(_, revision) => {
            (CompareTarget::Create, TargetUnion::CreateRevision(*revision))
        }
    };
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: when.key().into(),
        target_union: Some(union),
        ..Default::default()
    }
}
