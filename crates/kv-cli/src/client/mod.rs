//! The client subcommands of `netpipe kv`, which are compatible with etcdctl. This file decides
//! which store a subcommand talks to, and runs it.
//!
//! The first case that applies decides:
//! - The servers of `--endpoints` or `--discovery-srv`.
//! - The shared store in the host's settings.
//! - The member that has taken over the host's records or, while it is down, the rest of its
//!   cluster.
//! - The embedded store, which is not enough for a subcommand like `watch`.
//! - The default endpoint of etcdctl, `127.0.0.1:2379`.

mod alarm;
mod announced_address;
mod auth;
mod barrier;
mod check;
mod child_process;
mod compact;
mod connect;
mod defrag;
mod del;
mod descendants;
mod discovery;
mod elect;
mod endpoint;
mod get;
mod json;
mod key_changes;
mod lease;
mod lease_deadlines;
mod lock;
mod lock_guard;
mod member;
mod move_leader;
mod password;
mod print;
mod put;
mod queue;
mod remote;
mod role;
mod service;
mod service_discovery;
mod service_list;
mod session;
mod snapshot;
mod status;
mod store;
mod txn;
mod user;
pub(super) mod value_format;
mod watch;
mod watch_render;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::Subcommand;

pub use connect::KvConnectionArgs;
pub use lock_guard::{LOCK_GUARD_NAME, run_lock_guard};
use netpipe_base::{Error, Result};
use netpipe_console::GlobalOptions;
use netpipe_console::output::ConsolePrinter;
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_store::local_member;
use print::ResponsePrinter;
use remote::KvServerConnector;
pub use service::ServiceSubcommand;
pub use service_list::{TenantServiceListOutput, TenantServiceLister};
use store::{KvCommandStore, KvStoreAccessMode};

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

/// Rejects `--kv-prefix` for subcommands that take keys. These subcommands use full keys, so
/// ignoring the prefix would silently address other keys.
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

    /// Returns whether the subcommand maintains a server, as opposed to working with its keys.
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

    /// Chooses the store for the subcommand, and runs it.
    ///
    /// `connect` has the options that say how to reach a server and how to print its replies.
    /// `tenants` is used by `kv service` alone.
    pub fn run(
        self,
        connect: &KvConnectionArgs,
        global: &GlobalOptions,
        out: &ConsolePrinter,
        tenants: &dyn TenantServiceLister,
    ) -> Result<()> {
        let printer =
            ResponsePrinter { out, format: connect.write_out, hex: connect.hex, value_only: false };

        // Note now whether the user named a server, because the next line may fill in the endpoints
        // of a server on this host.
        let has_explicit_server = args_specify_server(connect);
        let connect =
            &args_with_local_member_endpoint(connect, global, self.is_maintenance_command())?;
        // Without endpoints, the subcommand works on the store in the host's settings, where a
        // `--kv-prefix` might be expected to apply.
        if self.has_key_arguments() && connect.endpoints.is_empty() {
            reject_kv_prefix_option(global)?;
        }

        let open_store = |mode| KvCommandStore::open(connect, global, mode);
        let require_server = |name| KvServerConnector::from_options(connect, global, name);
        match self {
            Self::Get(command) => command.run(&open_store(KvStoreAccessMode::Read)?, printer),
            Self::Put(command) => command.run(&open_store(KvStoreAccessMode::Write)?, printer),
            Self::Del(command) => command.run(&open_store(KvStoreAccessMode::Write)?, printer),
            Self::Txn(command) => command.run(&open_store(KvStoreAccessMode::Write)?, printer),
            Self::Compact(command) => command.run(&open_store(KvStoreAccessMode::Write)?, printer),
            Self::Lease(command) => {
                let store = open_store(command.required_open_mode())?;
                command.run(store, printer)
            }
            Self::Watch(command) => {
                require_server("watch")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Lock(command) => {
                require_server("lock")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Elect(command) => {
                require_server("elect")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Queue(command) => command.run(open_store(KvStoreAccessMode::Write)?, printer),
            Self::Barrier(command) => command.run(open_store(KvStoreAccessMode::Write)?, printer),
            Self::Status(command) => command.run(require_server("status")?, printer),
            Self::Discovery(command) => command.run(require_server("discovery")?, printer),
            Self::Service(command) => {
                command.run(connect, global, has_explicit_server, printer, tenants)
            }
            Self::Member(command) => {
                require_server("member")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Endpoint(command) => command.run(require_server("endpoint")?, printer),
            Self::MoveLeader(command) => command.run(require_server("move-leader")?, printer),
            // Pass the server as a closure, because `snapshot save` is the only `snapshot`
            // subcommand that needs a server.
            Self::Snapshot(command) => command.run(|| require_server("snapshot save"), printer),
            Self::Defrag(command) => command.run(require_server("defrag")?, printer),
            Self::Alarm(command) => {
                require_server("alarm")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Auth(command) => {
                require_server("auth")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::User(command) => {
                require_server("user")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Role(command) => {
                require_server("role")?.connect_and_run(|remote| command.run(remote, printer))
            }
            Self::Check(command) => {
                require_server("check")?.connect_and_run(|remote| command.run(remote, printer))
            }
        }
    }
}

fn args_specify_server(connect: &KvConnectionArgs) -> bool {
    !connect.endpoints.is_empty() || connect.discovery_srv.is_some()
}

/// Returns a copy of `connect` with the endpoints of this host's member, if there is one and
/// neither the options nor the host's settings name a server.
///
/// `find_local_member` chooses the member, and `fill_in_local_member_endpoints_and_tls` its endpoints.
fn args_with_local_member_endpoint(
    connect: &KvConnectionArgs,
    global: &GlobalOptions,
    is_maintenance: bool,
) -> Result<KvConnectionArgs> {
    let mut connect = connect.clone();
    if args_specify_server(&connect) {
        return Ok(connect);
    }

    let settings = global.load_settings()?;
    if settings.remote.is_none()
        && let Some(member) = find_local_member(&settings.state_dir, is_maintenance)
    {
        fill_in_local_member_endpoints_and_tls(&mut connect, &member);
    }
    Ok(connect)
}

struct LocalMember {
    socket: PathBuf,
    is_running: bool,
}

/// Returns the `netpipe kv serve` process that has taken over this host's records from the embedded
/// store, even if it is down. Without one, a maintenance command gets a running server that has its
/// own data directory.
fn find_local_member(state_dir: &Path, is_maintenance: bool) -> Option<LocalMember> {
    let probe =
        |socket: PathBuf| LocalMember { is_running: UnixStream::connect(&socket).is_ok(), socket };

    if is_embedded_store_taken_over_by_server(state_dir) {
        return Some(probe(local_member::host_store_socket_path(state_dir)));
    }
    if !is_maintenance {
        return None;
    }
    let member = probe(local_member::custom_data_dir_member_socket_path(state_dir));
    member.is_running.then_some(member)
}

/// Fills in the endpoints and TLS files from the member's client settings, if it has any.
fn fill_in_local_member_endpoints_and_tls(connect: &mut KvConnectionArgs, member: &LocalMember) {
    let Some(mut client_config) = local_member::client_config_for_member_socket(&member.socket)
    else {
        return;
    };

    // The first endpoint is the local server. If it is up or has no peers, keep only that endpoint.
    // Otherwise drop it, because some subcommands act on every endpoint.
    if member.is_running || client_config.endpoints.len() == 1 {
        client_config.endpoints.truncate(1);
    } else {
        client_config.endpoints.remove(0);
    }
    connect.endpoints = client_config.endpoints.iter().map(ToString::to_string).collect();

    // The user's own TLS options win. The certificate and its key are filled in only as a pair.
    let tls = client_config.tls;
    if connect.cacert.is_none() {
        connect.cacert = tls.ca;
    }
    if connect.cert.is_none() && connect.key.is_none() {
        connect.cert = tls.cert;
        connect.key = tls.key;
    }
}
