//! Docker's network driver and IPAM driver. This file leads from each call to its function.

mod access;
mod address;
mod bindings;
pub mod dns;
mod endpoint;
mod gateway;
pub mod holder;
mod ifname;
pub mod kept;
mod late_sandbox;
mod network;
mod offer;
mod options;
mod pool;
mod ports;
mod reboot;
mod records;
pub mod server;
pub mod sync;
pub mod tenant;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::one_line;
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::records::membership::{File, SWITCH};
use netpipe_context::records::{BOOT_TIMEOUT, ELECTION_TIMEOUT, RESTART_TIMEOUT};
use netpipe_context::{Context, Purpose, Settings};
use netpipe_dns::Sandboxes;
use netpipe_plan::DevRoute;
use netpipe_spec::{NetworkName, shown};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::services::admit::Claimed;

/// The lasting warning that Docker calls the driver, but does not listen at the agent's socket.
pub const NO_API: &str = "cannot reach Docker's API, so new backends get no connections";

const NETWORK: &str = "NetworkDriver";
const IPAM: &str = "IpamDriver";

/// A removal. Docker only logs a failed one and never repeats it, so the agent's queue does.
/// Docker never uses an id again, so no later call can make a retry harmful.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cleanup {
    /// What a reboot or a killed agent has left.
    Recovery,
    Endpoint(String),
    Network(String),
    Pool(pool::Pool),
    /// Replaces a failed `ReleaseAddress`, whose address may be in use again by the time of a retry.
    Addresses,
}

impl fmt::Display for Cleanup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovery => f.write_str("recovery of Docker's networks"),
            Self::Endpoint(id) => write!(f, "removal of endpoint {:.12}", shown(id)),
            Self::Network(id) => write!(f, "removal of network {:.12}", shown(id)),
            Self::Pool(pool) => write!(f, "release of pool {}", pool.subnet),
            Self::Addresses => f.write_str("release of Docker's addresses"),
        }
    }
}

type ServeAsker = Box<dyn Fn(&netpipe_containers::Container, &std::path::Path) + Send + Sync>;

/// What the driver remembers between Docker's calls. The server, the agent's queue and DNS share it.
pub struct Driver {
    settings: Settings,
    /// The settings for the moment between the end of a fabric's membership and the agent's restart.
    alone: Settings,
    /// Adds a cleanup to the agent's queue.
    queue: Box<dyn Fn(Cleanup) + Send + Sync>,
    /// Adds a warning to the agent's log. Docker shows none of a driver's.
    warn: Box<dyn Fn(&str) + Send + Sync>,
    /// Whether this process has the plugin's socket. An agent without it still follows Docker's events.
    pub is_serving: bool,
    pub sandboxes: Sandboxes,
    /// Gets a starting container with the label `netpipe.discovery`, and the file of its network namespace.
    pub serve_asker: OnceLock<ServeAsker>,
    /// Whether Docker's API responds. A starting daemon accepts requests but answers none until its
    /// containers have restarted, and those need their addresses first.
    pub api_responds: AtomicBool,
    /// The process that has called last.
    daemon: std::sync::atomic::AtomicI32,
    /// The daemon that was asked for it, and its directory if it is older than Docker 28.
    data_root: std::sync::Mutex<Option<(i32, Option<std::path::PathBuf>)>>,
    /// Locked while a call deletes the endpoints of ended containers, so that parallel starts delete each once.
    deletes_ended: Mutex<()>,
    /// Recently allocated addresses, whose container may be unknown.
    allocated: Mutex<Vec<(NetworkName, IpAddr)>>,
    /// For each engine's socket, what was unclaimed and when.
    unclaimed: Mutex<BTreeMap<PathBuf, (Instant, sync::Unclaimed)>>,
    /// For each endpoint, the services that its `Join` has created. They go again if the start fails.
    new_services: Mutex<BTreeMap<String, Claimed>>,
    /// For each joining endpoint, the routes of other links that have made way for its addresses.
    lifted: Mutex<BTreeMap<String, Vec<DevRoute>>>,
    spared: gateway::Spared,
    /// A network that Docker began before this time is missing in `pending`.
    started: Instant,
    pending: tenant::pending::Pending,
    pub boot: reboot::Boot,
}

impl Driver {
    /// Answers a call. Docker expects a driver's errors with status 200. The former agent may have done any part of a
    /// call that `is_repeated`.
    fn answer(
        self: &Arc<Self>,
        method: &str,
        body: &[u8],
        is_repeated: bool,
    ) -> (StatusCode, Value) {
        let request = match serde_json::from_slice(body) {
            Ok(request) => request,
            Err(_) if method == "Plugin.Activate" || method.contains("Driver.Get") => Value::Null,
            Err(_) if body.is_empty() => {
                let why = "netpipe: Docker repeated a call without its text: try again";
                return (StatusCode::OK, refused(why));
            }
            Err(_) => return (StatusCode::BAD_REQUEST, refused("this is no JSON")),
        };
        let creates_network = method.ends_with("RequestPool") || method.ends_with("CreateNetwork");
        let failed = |mut error: Error| {
            if creates_network && self.started.elapsed() < tenant::pending::WINDOW {
                error = error.hint(
                    "the agent has just started: if that interrupted this command, repeat it",
                );
            }
            refused(&format!("netpipe: {}", one_line(&error)))
        };
        // The local copy lacks a write whose answer a killed agent has missed. A starting Docker must not wait.
        if self.api_responds.load(Ordering::Relaxed)
            && self.settings.cache.iter().any(|it| !it.is_current())
            && let Ok(ctx) = self.settings.context(Purpose::Read, Interrupt::default())
        {
            let limit = match is_repeated || creates_network {
                true => RESTART_TIMEOUT,
                false => ELECTION_TIMEOUT,
            };
            ctx.records.await_store(limit, &ctx.interrupt);
        }
        match self.call(method, &request, is_repeated).transpose() {
            Some(answer) => (StatusCode::OK, answer.unwrap_or_else(failed)),
            None => (StatusCode::NOT_FOUND, refused("netpipe has no such method")),
        }
    }

    /// Runs a call; none if there is no such method.
    fn call(
        self: &Arc<Self>,
        method: &str,
        body: &Value,
        mut is_repeated: bool,
    ) -> Result<Option<Value>> {
        let mut is_again = || std::mem::replace(&mut is_repeated, true);
        let empty = |()| json!({});
        let (ipam, ids) = (read::<address::Request>, read::<endpoint::Request>);
        Ok(Some(match method.split_once('.').unwrap_or_default() {
            ("Plugin", "Activate") => json!({ "Implements": [NETWORK, IPAM] }),
            (NETWORK, "GetCapabilities") => {
                json!({ "Scope": "local", "ConnectivityScope": "local", "GwAllocChecker": true })
            }
            (NETWORK, "GwAllocCheck") => self.on_records(|ctx| {
                let options = network::parse_options(ctx, &read(body)?)?;
                self.pending.begin(&options);
                gateway::check(&self.spared, ctx, &options)
            })?,
            (NETWORK, "CreateNetwork") => {
                let request: network::NewNetwork = read(body)?;
                match request.names_tenant() {
                    true => tenant::create(self, &request)?,
                    false => self.on_store(|ctx| network::create(self, ctx, &request))?,
                }
                json!({})
            }
            (NETWORK, "CreateEndpoint") => {
                self.on_records(|ctx| endpoint::create(self, ctx, &ids(body)?, is_again()))?
            }
            (NETWORK, "Join") => self.on_records(|ctx| {
                let answer = endpoint::join(self, ctx, &ids(body)?)?;
                late_sandbox::await_start(self, ctx, ids(body)?).map(|()| answer)
            })?,
            (NETWORK, "EndpointOperInfo") => {
                self.on_records(|ctx| Ok(endpoint::info(self, ctx, &ids(body)?)))?
            }
            (NETWORK, "ProgramExternalConnectivity") => {
                empty(self.on_records(|ctx| ports::program(self, ctx, ids(body)?))?)
            }
            (NETWORK, "RevokeExternalConnectivity") => {
                empty(self.on_records(|ctx| ports::revoke(ctx, &ids(body)?.endpoint))?)
            }
            (NETWORK, "Leave" | "DiscoverNew" | "DiscoverDelete") => json!({}),
            (NETWORK, "DeleteEndpoint") => self.remove(Cleanup::Endpoint(ids(body)?.endpoint))?,
            (NETWORK, "DeleteNetwork") => self.delete_network(ids(body)?.network)?,
            (IPAM, "GetCapabilities") => {
                json!({ "RequiresMACAddress": true, "RequiresRequestReplay": false })
            }
            (IPAM, "GetDefaultAddressSpaces") => {
                json!({ "LocalDefaultAddressSpace": "netpipe", "GlobalDefaultAddressSpace": "netpipe" })
            }
            (IPAM, "RequestPool") => self
                .on_store(|ctx| pool::request(ctx, &read(body)?, self.pending.count() > 0))
                .inspect_err(|_| self.spared.reset(None))?,
            (IPAM, "RequestAddress") => {
                self.on_records(|ctx| address::request(self, ctx, &ipam(body)?, is_again()))?
            }
            (IPAM, "ReleaseAddress") => empty(address::release(self, &ipam(body)?)?),
            (IPAM, "ReleasePool") => {
                let pool: pool::Pool = ipam(body)?.pool.parse()?;
                self.spared.release(pool.subnet);
                self.pending.release(&pool);
                self.remove(Cleanup::Pool(pool))?
            }
            _ => return Ok(None),
        }))
    }

    /// Runs before the first call is answered.
    fn recover(&self) {
        // A failure is retried below, and by Docker's first request for an address.
        let at_boot = Purpose::restore_within(BOOT_TIMEOUT);
        let _ = self.open(at_boot, Interrupt::default(), |ctx| {
            let outcome = self.boot.keep_addresses(ctx);
            // Calls that have waited for this agent come before it follows Docker's events. After a boot, Docker is
            // starting and would not respond.
            if self.boot.is_new.load(Ordering::Relaxed) {
                return outcome;
            }
            let sockets = Vec::from_iter(netpipe_containers::endpoint::find(ctx.engine.as_deref()));
            let mut engines = kept::awake(&sockets).flat_map(|it| kept::engine_at(it));
            let (none, stop) = (["0".repeat(64)], &ctx.interrupt);
            let responds = engines.any(|mut it| it.listed_with("id", &none, stop).is_some());
            self.api_responds.fetch_or(responds, Ordering::Relaxed);
            outcome
        });
        let ctx = self.settings.context(Purpose::Claim, Interrupt::default());
        // A shared store may be unreachable, and Docker's calls must not wait for it.
        if ctx.is_ok_and(|ctx| ctx.records.is_shared())
            || self
                .clean_up(&Cleanup::Recovery, Interrupt::default())
                .is_err()
        {
            (self.queue)(Cleanup::Recovery);
        }
    }

    fn delete_network(&self, id: String) -> Result<Value> {
        let network = self.on_records(|ctx| records::network(ctx, &id));
        let answer = self.remove(Cleanup::Network(id))?;
        if let (Ok(network), true) = (network, self.api_responds.load(Ordering::Relaxed)) {
            // The agent tries again after Docker's event, and reports.
            let _ = self.on_store(|ctx| kept::outlast_prune(ctx, &network));
        }
        Ok(answer)
    }

    /// Answers a call that removes something, and queues the cleanup if it fails.
    fn remove(&self, cleanup: Cleanup) -> Result<Value> {
        let result = self
            .clean_up(&cleanup, Interrupt::default())
            .map(|()| json!({}));
        if matches!(&result, Err(error) if error.kind() != Kind::Usage) {
            (self.queue)(cleanup);
        }
        result
    }

    /// Runs a cleanup. The agent's retries pass its `interrupt`, so that they do not delay its shutdown.
    pub fn clean_up(&self, cleanup: &Cleanup, interrupt: Interrupt) -> Result<()> {
        let purpose = match cleanup {
            Cleanup::Endpoint(_) => Purpose::RESTORE,
            _ => Purpose::Claim,
        };
        self.open(purpose, interrupt, |ctx| match cleanup {
            Cleanup::Recovery => {
                // Taking the lock removes unfinished networks.
                drop(network::lock(ctx)?);
                self.boot.keep_addresses(ctx)
            }
            Cleanup::Endpoint(id) => endpoint::delete(self, ctx, id),
            Cleanup::Network(id) => {
                let _lock = network::lock(ctx)?;
                network::delete(ctx, id)
            }
            // Its addresses go with its network.
            Cleanup::Pool(pool) if pool.is_unnamed() => Ok(()),
            Cleanup::Pool(pool) => holder::release_pool(ctx, pool),
            Cleanup::Addresses => holder::collect(ctx, &[], true).map(drop),
        })
    }

    /// Does the work of one call, and keeps the local copy current.
    fn open<T>(
        &self,
        purpose: Purpose,
        interrupt: Interrupt,
        work: impl FnOnce(&Context) -> Result<T>,
    ) -> Result<T> {
        let (state_dir, (class, name)) = (&self.settings.state_dir, SWITCH);
        let in_fabric = self.settings.membership.as_ref();
        let switch = in_fabric.map(|_| lock::share(state_dir, class, name, &interrupt));
        let switch = switch.transpose()?;
        let has_left = switch.is_some() && !File::Membership.path(state_dir).exists();
        let settings = if has_left {
            &self.alone
        } else {
            &self.settings
        };
        let ctx = settings.context(purpose, interrupt)?;
        let answer = work(&ctx);
        ctx.records.refresh_copy(&answer);
        for warning in ctx.warnings() {
            (self.warn)(&warning);
        }
        answer
    }

    /// Does work for a container, which the copy is enough for while a shared store is unreachable.
    fn on_records<T>(&self, work: impl FnMut(&Context) -> Result<T>) -> Result<T> {
        let work = |ctx: &Context| ctx.patiently(work);
        self.open(Purpose::RESTORE, Interrupt::default(), work)
    }

    /// Does work that needs the store itself.
    fn on_store<T>(&self, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
        self.open(Purpose::Claim, Interrupt::default(), work)
    }
}

/// An error for both drivers, which differ in the name of the field.
fn refused(why: &str) -> Value {
    json!({ "Err": why, "Error": why })
}

/// An address, which Docker writes with or without its prefix length.
fn parse_ip(text: &str) -> Result<Option<IpAddr>> {
    match text.split('/').next() {
        None | Some("") => Ok(None),
        Some(ip) => netpipe_spec::ip(ip).map(Some),
    }
}

fn read<T: DeserializeOwned>(request: &Value) -> Result<T> {
    T::deserialize(request).or_failed(|| "this is no request of Docker's".into())
}

#[cfg(test)]
mod properties;
