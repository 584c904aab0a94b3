//! The store that a verb works on: a server's, or this host's own.

use super::connect::KvConnectionArgs;
use super::prelude::*;
use netpipe_console::GlobalOptions;
use netpipe_context::StoreAccessMode;
use netpipe_store::local::LocalKv;
use netpipe_store::proto_convert::revision_to_header;
use netpipe_store::{Kv, Op, OpResponse, Txn};

/// Where keys are.
pub enum LocalOrRemoteStore {
    /// In this host's own store, without a server.
    Local(Box<LocalKv>),
    Remote(Box<KvServerConnector>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreReadOrWriteMode {
    Read,
    Write,
}

/// Asks a server, or this host's store; both answer as a server does.
macro_rules! call_local_or_remote {
    ($self:ident, $how:ident $service:ident.$method:ident($request:expr), $kv:ident => $local:expr) => {
        match $self {
            Self::Local($kv) => $local,
            Self::Remote(server) => server
                .as_ref()
                .clone()
                .connect_and_run(|remote| async move {
                    let call = || async { remote.$service().$method($request.clone()).await };
                    remote.$how(call).await
                }),
        }
    };
}

impl LocalOrRemoteStore {
    /// The store that the options name, or this host's.
    pub fn open(
        options: &KvConnectionArgs,
        global: &GlobalOptions,
        need: StoreReadOrWriteMode,
    ) -> Result<Self> {
        if let Some(access) = options.resolve_client_config(global)? {
            let server = KvServerConnector::new(access, options.command_timeout)?;
            return Ok(Self::Remote(Box::new(server)));
        }
        let state_dir = global.with_settings_file_defaults()?.state_dir_or_default();
        Ok(Self::Local(Box::new(match need {
            StoreReadOrWriteMode::Read => LocalKv::open_read_only(&state_dir),
            StoreReadOrWriteMode::Write => {
                // A write would hide that the store is from a backup, so the records come back first.
                if let Ok(ctx) = global.build_context(
                    StoreAccessMode::Claim,
                    netpipe_sys::signal::Interrupt::default(),
                ) {
                    ctx.records.recover_embedded_store()?;
                }
                LocalKv::open(&state_dir)?
            }
        })))
    }

    pub fn into_server(self, verb: &str) -> Result<KvServerConnector> {
        match self {
            Self::Local(_) => Err(server_required_error(verb)),
            Self::Remote(server) => Ok(*server),
        }
    }

    pub fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        call_local_or_remote!(self, call_with_failover kv.range(request), kv => {
            Ok(kv.range(&request.try_into()?)?.into())
        })
    }

    pub fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        call_local_or_remote!(self, call_at_most_once kv.put(request), kv => {
            let done = kv.txn(&Txn::unconditional([Op::Put(request.into())]))?;
            match done.responses.into_iter().next() {
                Some(OpResponse::Put(done)) => Ok(done.into()),
                _ => Err(missing_result_error()),
            }
        })
    }

    pub fn delete(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        call_local_or_remote!(self, call_at_most_once kv.delete_range(request), kv => {
            let delete = Op::DeleteRange(request.into());
            match kv.txn(&Txn::unconditional([delete]))?.responses.into_iter().next() {
                Some(OpResponse::Delete(done)) => Ok(done.into()),
                _ => Err(missing_result_error()),
            }
        })
    }

    pub fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        call_local_or_remote!(self, call_at_most_once kv.txn(request), kv => {
            Ok(kv.txn(&request.try_into()?)?.into())
        })
    }

    pub fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        call_local_or_remote!(self, call_at_most_once kv.compact(request), kv => {
            let header = Some(revision_to_header(kv.compact(request.revision)?));
            Ok(pb::CompactionResponse { header })
        })
    }

    pub fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        call_local_or_remote!(self, call_at_most_once lease.lease_grant(request), kv => {
            Ok(kv.lease_grant(request.ttl, request.id)?.into())
        })
    }

    pub fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        call_local_or_remote!(self, call_at_most_once lease.lease_revoke(request), kv => {
            let header = Some(revision_to_header(kv.lease_revoke(request.id)?));
            Ok(pb::LeaseRevokeResponse { header })
        })
    }

    pub fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse> {
        call_local_or_remote!(self, call_with_failover lease.lease_time_to_live(request), kv => {
            Ok(kv.lease_time_to_live(request.id, request.keys)?.into())
        })
    }

    pub fn list_leases(&self) -> Result<pb::LeaseLeasesResponse> {
        call_local_or_remote!(self, call_with_failover lease.lease_leases(pb::LeaseLeasesRequest {}), kv => {
            let leases = kv.list_leases()?.into_iter().map(|id| pb::LeaseStatus { id });
            Ok(pb::LeaseLeasesResponse {
                header: None,
                leases: leases.collect(),
            })
        })
    }

    /// Renews a lease; the answer's TTL is 0 if there is none.
    pub fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse> {
        match self {
            Self::Local(kv) => Ok(pb::LeaseKeepAliveResponse {
                header: None,
                id,
                ttl: kv.lease_keepalive(id)?,
            }),
            Self::Remote(server) => server
                .as_ref()
                .clone()
                .connect_and_run(|remote| async move {
                    remote
                        .renew_lease_with_failover(id, remote.request_timeout())
                        .await
                }),
        }
    }
}

fn missing_result_error() -> Error {
    Error::failed("the store did not report the result")
}

/// The error for a request that this host's store cannot answer, because it has no server.
pub fn server_required_error(verb: &str) -> Error {
    Error::usage(format!(
        "`netpipe kv {verb}` needs a server, and this host's store has none"
    ))
    .with_hint("specify a server with --endpoints, such as --endpoints 127.0.0.1:2379")
}
