//! Lets a `netpipe kv` subcommand work on keys without caring whether there is a server.
//!
//! `KvCommandStore` takes etcd's requests, and returns etcd's responses. It either sends them
//! to a server, or runs them on the embedded store's file.

use super::connect::KvConnectionArgs;
use super::prelude::*;
use netpipe_base::command;
use netpipe_console::GlobalOptions;
use netpipe_context::StoreAccessMode;
use netpipe_store::local::LocalKv;
use netpipe_store::proto_convert::revision_to_header;
use netpipe_store::{Kv, Op, OpResponse, Txn};

pub enum KvCommandStore {
    Local(Box<LocalKv>),
    Remote(Box<KvServerConnector>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvStoreAccessMode {
    Read,
    Write,
}

/// Sends a request to a server, or runs it on the embedded store. Both return the server's response
/// type.
///
/// - After `remote:` come the retry method, and the gRPC service and method to call.
/// - After `local:` come a name for the embedded store, and the expression that uses it. That
///   expression converts between the gRPC messages and the store's own types.
macro_rules! call_local_or_remote {
    (
        $self:ident,
        remote: $how:ident($service:ident.$method:ident($request:expr)),
        local: |$store:ident| $local:expr
    ) => {
        match $self {
            Self::Local($store) => $local,
            Self::Remote(server) => server.as_ref().clone().connect_and_run(|remote| async move {
                let call = || async { remote.$service().$method($request.clone()).await };
                remote.$how(call).await
            }),
        }
    };
}

impl KvCommandStore {
    /// Opens the server that the options or the host's settings select, or else this host's
    /// embedded store.
    pub fn open(
        options: &KvConnectionArgs,
        global: &GlobalOptions,
        mode: KvStoreAccessMode,
    ) -> Result<Self> {
        if let Some(client_config) = options.resolve_client_config(global)? {
            let server = KvServerConnector::new(client_config, options.command_timeout)?;
            return Ok(Self::Remote(Box::new(server)));
        }

        let state_dir = global.with_settings_file_defaults()?.state_dir_or_default();
        let store = match mode {
            KvStoreAccessMode::Read => LocalKv::open_read_only(&state_dir),
            KvStoreAccessMode::Write => {
                recover_host_records(global)?;
                LocalKv::open(&state_dir)?
            }
        };
        Ok(Self::Local(Box::new(store)))
    }

    /// Returns the server, for a `command` that cannot work on the embedded store.
    pub fn into_server(self, command: &str) -> Result<KvServerConnector> {
        match self {
            Self::Local(_) => Err(server_required_error(command)),
            Self::Remote(server) => Ok(*server),
        }
    }

    pub fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        call_local_or_remote!(
            self,
            remote: call_with_failover(kv.range(request)),
            local: |store| Ok(store.range(&request.try_into()?)?.into())
        )
    }

    pub fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(kv.put(request)),
            local: |store| match run_single_op(store, Op::Put(request.into()))? {
                Some(OpResponse::Put(response)) => Ok(response.into()),
                _ => Err(missing_result_error()),
            }
        )
    }

    pub fn delete(&self, request: pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(kv.delete_range(request)),
            local: |store| match run_single_op(store, Op::DeleteRange(request.into()))? {
                Some(OpResponse::Delete(response)) => Ok(response.into()),
                _ => Err(missing_result_error()),
            }
        )
    }

    pub fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(kv.txn(request)),
            local: |store| Ok(store.txn(&request.try_into()?)?.into())
        )
    }

    pub fn compact(&self, request: pb::CompactionRequest) -> Result<pb::CompactionResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(kv.compact(request)),
            local: |store| {
                let header = Some(revision_to_header(store.compact(request.revision)?));
                Ok(pb::CompactionResponse { header })
            }
        )
    }

    pub fn lease_grant(&self, request: pb::LeaseGrantRequest) -> Result<pb::LeaseGrantResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(lease.lease_grant(request)),
            local: |store| Ok(store.lease_grant(request.ttl, request.id)?.into())
        )
    }

    pub fn lease_revoke(&self, request: pb::LeaseRevokeRequest) -> Result<pb::LeaseRevokeResponse> {
        call_local_or_remote!(
            self,
            remote: call_at_most_once(lease.lease_revoke(request)),
            local: |store| {
                let header = Some(revision_to_header(store.lease_revoke(request.id)?));
                Ok(pb::LeaseRevokeResponse { header })
            }
        )
    }

    pub fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse> {
        call_local_or_remote!(
            self,
            remote: call_with_failover(lease.lease_time_to_live(request)),
            local: |store| Ok(store.lease_time_to_live(request.id, request.keys)?.into())
        )
    }

    pub fn list_leases(&self) -> Result<pb::LeaseLeasesResponse> {
        call_local_or_remote!(
            self,
            remote: call_with_failover(lease.lease_leases(pb::LeaseLeasesRequest {})),
            local: |store| {
                let leases = store.list_leases()?.into_iter().map(|id| pb::LeaseStatus { id });
                Ok(pb::LeaseLeasesResponse { header: None, leases: leases.collect() })
            }
        )
    }

    /// Renews a lease. The response's TTL is 0 if the lease does not exist.
    pub fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse> {
        match self {
            Self::Local(kv) => {
                Ok(pb::LeaseKeepAliveResponse { header: None, id, ttl: kv.lease_keepalive(id)? })
            }
            Self::Remote(server) => server.as_ref().clone().connect_and_run(|remote| async move {
                remote.renew_lease_with_failover(id, remote.request_timeout()).await
            }),
        }
    }
}

/// Recovers the host's records if the embedded store was restored from a backup. This must come
/// before a write, which would hide the restore. Does nothing if the host's context cannot be
/// built.
fn recover_host_records(global: &GlobalOptions) -> Result<()> {
    let interrupt = netpipe_sys::signal::Interrupt::default();
    if let Ok(ctx) = global.build_context(StoreAccessMode::Claim, interrupt) {
        ctx.records.republish_writes_lost_by_embedded_store()?;
    }
    Ok(())
}

fn run_single_op(store: &LocalKv, op: Op) -> Result<Option<OpResponse>> {
    let txn_response = store.txn(&Txn::unconditional([op]))?;
    Ok(txn_response.responses.into_iter().next())
}

fn missing_result_error() -> Error {
    Error::failed("the store did not report the result")
}

pub fn server_required_error(command: &str) -> Error {
    Error::usage(format!(
        "`{}` needs a server, and this host's store has none",
        command!("netpipe kv", ..command.split(' '))
    ))
    .with_hint("specify a server with --endpoints, such as --endpoints 127.0.0.1:2379")
}
