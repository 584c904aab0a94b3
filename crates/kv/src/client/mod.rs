//! The verbs of etcdctl, for any etcd v3 and for this host's own store.

mod alarm;
mod auth;
mod barrier;
mod changes;
mod check;
mod compact;
mod connect;
mod defrag;
mod del;
mod discovery;
mod elect;
mod endpoint;
mod get;
mod json;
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
mod run;
mod service;
mod session;
mod snapshot;
mod status;
mod store;
mod txn;
mod user;
pub(super) mod value;
mod watch;

use std::os::unix::net::UnixStream;

use clap::Subcommand;

pub use connect::Connect;
use netpipe_base::{Error, Result};
use netpipe_console::Global;
use netpipe_console::output::Output;
use netpipe_store::local::taken::was_taken;
use netpipe_store::own_member;
use print::Printer;
use remote::Server;
pub use service::{Service, ServiceList, TenantServices};
use store::{Need, Store};

/// The names that the file of every verb imports.
mod prelude {
    pub(super) use super::json::{Json, headed, object, revision};
    pub(super) use super::print::{Answer, Done, Page, Printer, Table};
    pub(super) use super::remote::{Remote, Server, rpc};
    pub(super) use netpipe_base::{Context as _, Error, Result};
    pub(super) use netpipe_store::RangeRequest;
    pub(super) use netpipe_store::proto::etcdserverpb as pb;
}

/// The subcommands that work on a store.
#[derive(Debug, Subcommand)]
pub enum Verb {
    Get(get::Get),
    Put(put::Put),
    Del(del::Del),
    Txn(txn::Txn),
    Watch(watch::Watch),
    #[command(alias = "compaction")]
    Compact(compact::Compact),
    #[command(subcommand)]
    Lease(lease::Lease),
    Lock(lock::Lock),
    Elect(elect::Elect),
    #[command(subcommand)]
    Queue(queue::Queue),
    #[command(subcommand)]
    Barrier(barrier::Barrier),
    Status(status::Status),
    #[command(subcommand)]
    Discovery(discovery::Discovery),
    #[command(subcommand)]
    Service(service::Service),
    #[command(subcommand)]
    Member(member::MemberVerb),
    #[command(subcommand)]
    Endpoint(endpoint::Endpoint),
    MoveLeader(move_leader::MoveLeader),
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    Defrag(defrag::Defrag),
    #[command(subcommand)]
    Alarm(alarm::Alarm),
    #[command(subcommand)]
    Auth(auth::Auth),
    #[command(subcommand)]
    User(user::User),
    #[command(subcommand)]
    Role(role::Role),
    #[command(subcommand)]
    Check(check::Check),
}

/// Refuses `--kv-prefix` where keys are given: here they are whole, and without their prefix others
/// would be meant.
fn refuse_prefix(global: &Global) -> Result<()> {
    match &global.remote.kv_prefix {
        Some(prefix) if !prefix.is_empty() => Err(Error::usage(
            "`netpipe kv` uses full keys, so --kv-prefix (NETPIPE_KV_PREFIX) does not apply",
        )
        .hint("include the prefix in the keys, and pass --kv-prefix ''")),
        _ => Ok(()),
    }
}

impl Verb {
    /// Whether it is about keys.
    fn has_keys(&self) -> bool {
        use Verb::{Barrier, Del, Elect, Get, Lock, Put, Queue, Txn, Watch};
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
        connect: &Connect,
        global: &Global,
        out: &Output,
        tenants: &dyn TenantServices,
    ) -> Result<()> {
        let printer = Printer {
            out,
            form: connect.write_out,
            hex: connect.hex,
            value_only: false,
        };
        let is_named = !connect.endpoints.is_empty() || connect.discovery_srv.is_some();
        let connect = &or_own_member(connect, global, self.maintains())?;
        if self.has_keys() && connect.endpoints.is_empty() {
            refuse_prefix(global)?;
        }
        let store = |need| Store::open(connect, global, need);
        let server = |verb| Server::of(connect, global, verb);
        match self {
            Self::Get(verb) => verb.run(&store(Need::Read)?, printer),
            Self::Put(verb) => verb.run(&store(Need::Write)?, printer),
            Self::Del(verb) => verb.run(&store(Need::Write)?, printer),
            Self::Txn(verb) => verb.run(&store(Need::Write)?, printer),
            Self::Compact(verb) => verb.run(&store(Need::Write)?, printer),
            Self::Lease(verb) => {
                let store = store(verb.need())?;
                verb.run(store, printer)
            }
            Self::Watch(verb) => server("watch")?.run(|remote| verb.run(remote, printer)),
            Self::Lock(verb) => server("lock")?.run(|remote| verb.run(remote, printer)),
            Self::Elect(verb) => server("elect")?.run(|remote| verb.run(remote, printer)),
            Self::Queue(verb) => verb.run(store(Need::Write)?, printer),
            Self::Barrier(verb) => verb.run(store(Need::Write)?, printer),
            Self::Status(verb) => verb.run(server("status")?, printer),
            Self::Discovery(verb) => verb.run(server("discovery")?, printer),
            Self::Service(verb) => verb.run(connect, global, is_named, printer, tenants),
            Self::Member(verb) => server("member")?.run(|remote| verb.run(remote, printer)),
            Self::Endpoint(verb) => verb.run(server("endpoint")?, printer),
            Self::MoveLeader(verb) => verb.run(server("move-leader")?, printer),
            Self::Snapshot(verb) => verb.run(|| server("snapshot save"), printer),
            Self::Defrag(verb) => verb.run(server("defrag")?, printer),
            Self::Alarm(verb) => server("alarm")?.run(|remote| verb.run(remote, printer)),
            Self::Auth(verb) => server("auth")?.run(|remote| verb.run(remote, printer)),
            Self::User(verb) => server("user")?.run(|remote| verb.run(remote, printer)),
            Self::Role(verb) => server("role")?.run(|remote| verb.run(remote, printer)),
            Self::Check(verb) => server("check")?.run(|remote| verb.run(remote, printer)),
        }
    }
}

impl Verb {
    /// Whether it is about a server itself, and not about the keys that the host's records are among.
    fn maintains(&self) -> bool {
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
fn or_own_member(connect: &Connect, global: &Global, maintains: bool) -> Result<Connect> {
    let mut connect = connect.clone();
    if !connect.endpoints.is_empty() || connect.discovery_srv.is_some() {
        return Ok(connect);
    }
    let settings = global.settings()?;
    if settings.remote.is_some() {
        return Ok(connect);
    }
    let is_taken = was_taken(&settings.state_dir);
    let socket = match is_taken {
        true => own_member::socket(&settings.state_dir),
        false if maintains => own_member::socket_beside(&settings.state_dir),
        false => return Ok(connect),
    };
    let runs = UnixStream::connect(&socket).is_ok();
    let Some(mut access) = own_member::access(&socket).filter(|_| runs || is_taken) else {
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
