//! The verbs of etcdctl, for any etcd v3 and for this host's own store.

mod alarm;
mod auth;
mod barrier;
mod check;
mod child_process;
mod compact;
mod connect;
mod defrag;
mod del;
mod discovery;
mod elect;
mod endpoint;
mod get;
mod json;
mod key_changes;
mod lease;
mod lock;
mod member;
mod move_leader;
mod password;
mod print;
mod put;
mod queue;
mod remote;
mod role;
mod service;
mod session;
mod snapshot;
mod status;
mod store;
mod txn;
mod user;
pub(super) mod value_format;
mod watch;

use std::os::unix::net::UnixStream;

use clap::Subcommand;

pub use connect::KvConnectionArgs;
use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_store::local::takeover::is_taken_over_by_member;
use netpipe_store::local_member;
use print::ResponsePrinter;
use remote::KvServerConnector;
pub use service::{ServiceSubcommand, TenantServiceListOutput, TenantServiceLister};
use store::{LocalOrRemoteStore, StoreReadOrWriteMode};

/// The names that the file of every verb imports.
mod prelude {
    pub(super) use super::json::{OrderedJson, header_revision, json_object, json_with_header};
    pub(super) use super::print::{
        OutputBuffer, PrintableResponse, ResponsePrinter, ResponseTable, SuccessMessage,
    };
    pub(super) use super::remote::{KvServerConnection, KvServerConnector, call_rpc};
    pub(super) use netpipe_base::{Error, Result, ResultExt as _};
    pub(super) use netpipe_store::RangeRequest;
    pub(super) use netpipe_store::proto::etcdserverpb as pb;
}

/// The subcommands that work on a store.
#[derive(Debug, Subcommand)]
pub enum KvClientCommand {
    Get(get::KvGetArgs),
    Put(put::KvPutArgs),
    Del(del::KvDelArgs),
    Txn(txn::KvTxnArgs),
    Watch(watch::KvWatchArgs),
    #[command(alias = "compaction")]
    Compact(compact::CompactArgs),
    #[command(subcommand)]
    Lease(lease::LeaseSubcommand),
    Lock(lock::KvLockArgs),
    Elect(elect::ElectArgs),
    #[command(subcommand)]
    Queue(queue::QueueSubcommand),
    #[command(subcommand)]
    Barrier(barrier::BarrierSubcommand),
    Status(status::KvStatusArgs),
    #[command(subcommand)]
    Discovery(discovery::ClusterDiscoverySubcommand),
    #[command(subcommand)]
    Service(service::ServiceSubcommand),
    #[command(subcommand)]
    Member(member::MemberSubcommand),
    #[command(subcommand)]
    Endpoint(endpoint::EndpointSubcommand),
    MoveLeader(move_leader::MoveLeaderArgs),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotSubcommand),
    Defrag(defrag::DefragArgs),
    #[command(subcommand)]
    Alarm(alarm::AlarmSubcommand),
    #[command(subcommand)]
    Auth(auth::AuthSubcommand),
    #[command(subcommand)]
    User(user::UserSubcommand),
    #[command(subcommand)]
    Role(role::RoleSubcommand),
    #[command(subcommand)]
    Check(check::KvCheckSubcommand),
}

/// Refuses `--kv-prefix` where keys are given: here they are whole, and without their prefix others
/// would be meant.
fn reject_kv_prefix_option(global: &GlobalOptions) -> Result<()> {
    match &global.remote.kv_prefix {
        Some(prefix) if !prefix.is_empty() => Err(Error::usage(
            "`netpipe kv` uses full keys, so --kv-prefix (NETPIPE_KV_PREFIX) does not apply",
        )
        .with_hint("include the prefix in the keys, and pass --kv-prefix ''")),
        _ => Ok(()),
    }
}

impl KvClientCommand {
    /// Whether it is about keys.
    fn has_key_arguments(&self) -> bool {
        use KvClientCommand::{Barrier, Del, Elect, Get, Lock, Put, Queue, Txn, Watch};
        matches!(
            self,
            Get(_)
                | Put(_)
                | Del(_)
                | Txn(_)
                | Watch(_)
                | Lock(_)
                | Elect(_)
                | Queue(_)
                | Barrier(_)
        )
    }

    pub fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        out: &ConsolePrinter,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        let printer = ResponsePrinter {
            out,
            form: connect.write_out,
            hex: connect.hex,
            value_only: false,
        };
        let is_named = !connect.endpoints.is_empty() || connect.discovery_srv.is_some();
        let connect =
            &args_with_local_member_endpoint(connect, global, self.is_maintenance_command())?;
        if self.has_key_arguments() && connect.endpoints.is_empty() {
            reject_kv_prefix_option(global)?;
        }
        let store = |need| LocalOrRemoteStore::open(connect, global, need);
        let server = |verb| KvServerConnector::from_options(connect, global, verb);
        match self {
            Self::Get(verb) => verb.run(&store(StoreReadOrWriteMode::Read)?, printer),
            Self::Put(verb) => verb.run(&store(StoreReadOrWriteMode::Write)?, printer),
            Self::Del(verb) => verb.run(&store(StoreReadOrWriteMode::Write)?, printer),
            Self::Txn(verb) => verb.run(&store(StoreReadOrWriteMode::Write)?, printer),
            Self::Compact(verb) => verb.run(&store(StoreReadOrWriteMode::Write)?, printer),
            Self::Lease(verb) => {
                let store = store(verb.required_open_mode())?;
                verb.run(store, printer)
            }
            Self::Watch(verb) => {
                server("watch")?.connect_and_run(|remote| verb.run(remote, printer))
            }
            Self::Lock(verb) => server("lock")?.connect_and_run(|remote| verb.run(remote, printer)),
            Self::Elect(verb) => {
                server("elect")?.connect_and_run(|remote| verb.run(remote, printer))
            }
            Self::Queue(verb) => verb.run(store(StoreReadOrWriteMode::Write)?, printer),
            Self::Barrier(verb) => verb.run(store(StoreReadOrWriteMode::Write)?, printer),
            Self::Status(verb) => verb.run(server("status")?, printer),
            Self::Discovery(verb) => verb.run(server("discovery")?, printer),
            Self::Service(verb) => verb.run(connect, global, is_named, printer, tenants),
            Self::Member(verb) => {
                server("member")?.connect_and_run(|remote| verb.run(remote, printer))
            }
            Self::Endpoint(verb) => verb.run(server("endpoint")?, printer),
            Self::MoveLeader(verb) => verb.run(server("move-leader")?, printer),
            Self::Snapshot(verb) => verb.run(|| server("snapshot save"), printer),
            Self::Defrag(verb) => verb.run(server("defrag")?, printer),
            Self::Alarm(verb) => {
                server("alarm")?.connect_and_run(|remote| verb.run(remote, printer))
            }
            Self::Auth(verb) => server("auth")?.connect_and_run(|remote| verb.run(remote, printer)),
            Self::User(verb) => server("user")?.connect_and_run(|remote| verb.run(remote, printer)),
            Self::Role(verb) => server("role")?.connect_and_run(|remote| verb.run(remote, printer)),
            Self::Check(verb) => {
                server("check")?.connect_and_run(|remote| verb.run(remote, printer))
            }
        }
    }
}

impl KvClientCommand {
    /// Whether it is about a server itself, and not about the keys that the host's records are among.
    fn is_maintenance_command(&self) -> bool {
        matches!(
            self,
            Self::Status(_)
                | Self::Member(_)
                | Self::Endpoint(_)
                | Self::MoveLeader(_)
                | Self::Snapshot(_)
                | Self::Defrag(_)
                | Self::Alarm(_)
        )
    }
}

/// Where to connect to if no server is named: the member that has taken over the store of this host,
/// and the other members while it is down. To be maintained, any member that runs here will do.
fn args_with_local_member_endpoint(
    connect: &KvConnectionArgs,
    global: &GlobalOptions,
    maintains: bool,
) -> Result<KvConnectionArgs> {
    let mut connect = connect.clone();
    if !connect.endpoints.is_empty() || connect.discovery_srv.is_some() {
        return Ok(connect);
    }
    let settings = global.load_settings()?;
    if settings.remote.is_some() {
        return Ok(connect);
    }
    let is_taken = is_taken_over_by_member(&settings.state_dir);
    let socket = match is_taken {
        true => local_member::host_store_socket_path(&settings.state_dir),
        false if maintains => local_member::custom_data_dir_member_socket_path(&settings.state_dir),
        false => return Ok(connect),
    };
    let runs = UnixStream::connect(&socket).is_ok();
    let Some(mut access) =
        local_member::client_config_for_member_socket(&socket).filter(|_| runs || is_taken)
    else {
        return Ok(connect);
    };
    // Some verbs work on each endpoint that they are given.
    if runs || access.endpoints.len() == 1 {
        access.endpoints.truncate(1);
    } else {
        access.endpoints.remove(0);
    }
    connect.endpoints = access.endpoints.iter().map(ToString::to_string).collect();
    connect.cacert = connect.cacert.or(access.tls.ca);
    if connect.cert.is_none() && connect.key.is_none() {
        (connect.cert, connect.key) = (access.tls.cert, access.tls.key);
    }
    Ok(connect)
}
