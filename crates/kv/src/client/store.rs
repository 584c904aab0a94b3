//! The store that a verb works on: a server's, or this host's own.

use super::connect::Connect;
use super::prelude::*;
use netpipe_console::Global;
use netpipe_context::Purpose;
use netpipe_store::convert::header;
use netpipe_store::local::LocalKv;
use netpipe_store::{Kv, Op, OpResponse, Txn};

/// Where keys are.
pub enum Store {
    /// In this host's own store, without a server.
    Local(Box<LocalKv>),
    Remote(Box<Server>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Read,
    Write,
}

/// Asks a server, or this host's store; both answer as a server does.
macro_rules! either {
    ($self:ident, $how:ident $service:ident.$method:ident($request:expr), $kv:ident => $local:expr) => {
        match $self {
            Self::Local($kv) => $local,
            Self::Remote(server) => server.as_ref().clone().run(|remote| async move {
                let call = || async { remote.$service().$method($request.clone()).await };
                remote.$how(call).await
            }),
        }
    };
}

impl Store {
    /// The store that the options name, or this host's.
    pub fn open(options: &Connect, global: &Global, need: Need) -> Result<Self> {
        if let Some(access) = options.access(global)? {
            let server = Server::new(access, options.command_timeout)?;
            return Ok(Self::Remote(Box::new(server)));
        }
        let state_dir = global.completed()?.directory();
        Ok(Self::Local(Box::new(match need {
            Need::Read => LocalKv::open_read_only(&state_dir),
            Need::Write => {
                // A write would hide that the store is from a backup, so the records come back first.
                if let Ok(ctx) =
                    global.context(Purpose::Claim, netpipe_sys::signal::Interrupt::default())
                {
                    ctx.records.recover_embedded()?;
                }
                LocalKv::open(&state_dir)?
            }
        })))
    }

    pub fn server(self, verb: &str) -> Result<Server> {
        match self {
            Self::Local(_) => Err(needs_a_server(verb)),
            Self::Remote(server) => Ok(*server),
        }
    }

    pub fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        either!(self, ask kv.range(request), kv => {
            Ok(kv.range(&request.try_into()?)?.into())
        })
    }

    pub fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        either!(self, call kv.put(request), kv => {
            let done = kv.txn(&Txn::all([Op::Put(request.into())]))?;
            match done.responses.into_iter().next() {
                Some(OpResponse::Put(done)) => Ok(done.into()),
                _ => Err(odd()),
            }
        })
    }

    pub fn delete(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        either!(self, call kv.delete_range(request), kv => {
            let delete = Op::DeleteRange(request.into());
            match kv.txn(&Txn::all([delete]))?.responses.into_iter().next() {
                Some(OpResponse::Delete(done)) => Ok(done.into()),
                _ => Err(odd()),
            }
        })
    }

    pub fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        either!(self, call kv.txn(request), kv => {
            Ok(kv.txn(&request.try_into()?)?.into())
        })
    }

    pub fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        either!(self, call kv.compact(request), kv => {
            let header = Some(header(kv.compact(request.revision)?));
            Ok(pb::CompactionResponse { header })
        })
    }

    pub fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        either!(self, call lease.lease_grant(request), kv => {
            Ok(kv.lease_grant(request.ttl, request.id)?.into())
        })
    }

    pub fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        either!(self, call lease.lease_revoke(request), kv => {
            let header = Some(header(kv.lease_revoke(request.id)?));
            Ok(pb::LeaseRevokeResponse { header })
        })
    }

    pub fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse> {
        either!(self, ask lease.lease_time_to_live(request), kv => {
            Ok(kv.lease_time_to_live(request.id, request.keys)?.into())
        })
    }

    pub fn leases(&self) -> Result<pb::LeaseLeasesResponse> {
        either!(self, ask lease.lease_leases(pb::LeaseLeasesRequest {}), kv => {
            let leases = kv.leases()?.into_iter().map(|id| pb::LeaseStatus { id });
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
                .run(|remote| async move { remote.renew_lease(id, remote.patience()).await }),
        }
    }
}

fn odd() -> Error {
    Error::failed("the store did not report the result")
}

/// The error for a request that this host's store cannot answer, because it has no server.
pub fn needs_a_server(verb: &str) -> Error {
    Error::usage(format!(
        "`netpipe kv {verb}` needs a server, and this host's store has none"
    ))
    .hint("specify a server with --endpoints, such as --endpoints 127.0.0.1:2379")
}
