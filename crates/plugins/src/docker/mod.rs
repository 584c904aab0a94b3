//! Docker's network driver and IPAM driver. This file leads from each call to its function.

mod access;
mod address;
pub mod address_owner;
pub mod dns;
mod endpoint;
mod gateway;
mod ifname;
mod late_sandbox;
pub mod mirrored_network;
mod network;
mod options;
mod pool;
mod port_bindings;
mod ports;
mod reboot;
mod records;
pub mod server;
mod service_labels;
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

use crate::format_error_line;
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::records::membership::{FabricFileName, STORE_SWITCH_LOCK};
use netpipe_context::records::{ELECTION_TIMEOUT, STORE_RESTART_TIMEOUT, STORE_TIMEOUT_AT_BOOT};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_dns::DockerEndpointFiles;
use netpipe_plan::RouteWithIfName;
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// The lasting warning that Docker calls the driver, but does not listen at the agent's socket.
pub const API_UNREACHABLE_WARNING: &str =
    "cannot reach Docker's API, so new backends get no connections";

const NETWORK_DRIVER_API: &str = "NetworkDriver";
const IPAM_DRIVER_API: &str = "IpamDriver";

/// A removal. Docker only logs a failed one and never repeats it, so the agent's queue does.
/// Docker never uses an id again, so no later call can make a retry harmful.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DockerCleanupTask {
    /// What a reboot or a killed agent has left.
    Recovery,
    Endpoint(String),
    Network(String),
    Pool(pool::DockerPool),
    /// Replaces a failed `ReleaseAddress`, whose address may be in use again by the time of a retry.
    Addresses,
}

impl fmt::Display for DockerCleanupTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Recovery => f.write_str("recovery of Docker's networks"),
            Self::Endpoint(id) => write!(f, "removal of endpoint {:.12}", escape_and_truncate(id)),
            Self::Network(id) => write!(f, "removal of network {:.12}", escape_and_truncate(id)),
            Self::Pool(pool) => write!(f, "release of pool {}", pool.subnet),
            Self::Addresses => f.write_str("release of Docker's addresses"),
        }
    }
}

type DiscoveryClientCallback =
    Box<dyn Fn(&netpipe_containers::Container, &std::path::Path) + Send + Sync>;

/// What the driver remembers between Docker's calls. The server, the agent's queue and DNS share it.
pub struct DockerDriver {
    settings: ResolvedHostOptions,
    /// The settings for the moment between the end of a fabric's membership and the agent's restart.
    alone: ResolvedHostOptions,
    /// Adds a cleanup to the agent's queue.
    queue: Box<dyn Fn(DockerCleanupTask) + Send + Sync>,
    /// Adds a warning to the agent's log. Docker shows none of a driver's.
    warn: Box<dyn Fn(&str) + Send + Sync>,
    /// Whether this process has the plugin's socket. An agent without it still follows Docker's events.
    pub is_serving: bool,
    pub sandboxes: DockerEndpointFiles,
    /// Gets a starting container with the label `netpipe.discovery`, and the file of its network namespace.
    pub serve_asker: OnceLock<DiscoveryClientCallback>,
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
    unclaimed: Mutex<BTreeMap<PathBuf, (Instant, sync::EndpointsAndIpsWithoutContainer)>>,
    /// For each endpoint, the services that its `Join` has created. They go again if the start fails.
    new_services: Mutex<BTreeMap<String, CreatedServiceIds>>,
    /// For each joining endpoint, the routes of other links that have made way for its addresses.
    lifted: Mutex<BTreeMap<String, Vec<RouteWithIfName>>>,
    spared: gateway::PlaceholderGateways,
    /// A network that Docker began before this time is missing in `pending`.
    started: Instant,
    pending: tenant::pending::PendingTenantNetworks,
    pub boot: reboot::PostRebootIpRetentionFlags,
}

impl DockerDriver {
    /// Answers a call. Docker expects a driver's errors with status 200. The former agent may have done any part of a
    /// call that `is_repeated`.
    fn handle_request(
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
                return (StatusCode::OK, error_response(why));
            }
            Err(_) => return (StatusCode::BAD_REQUEST, error_response("this is no JSON")),
        };
        let creates_network = method.ends_with("RequestPool") || method.ends_with("CreateNetwork");
        let failed = |mut error: Error| {
            if creates_network && self.started.elapsed() < tenant::pending::NETWORK_CREATION_TIMEOUT
            {
                error = error.with_hint(
                    "the agent has just started: if that interrupted this command, repeat it",
                );
            }
            error_response(&format!("netpipe: {}", format_error_line(&error)))
        };
        // The local copy lacks a write whose answer a killed agent has missed. A starting Docker must not wait.
        if self.api_responds.load(Ordering::Relaxed)
            && self.settings.cache.iter().any(|it| !it.is_current())
            && let Ok(ctx) = self
                .settings
                .build_context(StoreAccessMode::Read, Interrupt::default())
        {
            let limit = if is_repeated || creates_network {
                STORE_RESTART_TIMEOUT
            } else {
                ELECTION_TIMEOUT
            };
            ctx.records.wait_for_store(limit, &ctx.interrupt);
        }
        match self
            .dispatch_method(method, &request, is_repeated)
            .transpose()
        {
            Some(answer) => (StatusCode::OK, answer.unwrap_or_else(failed)),
            None => (
                StatusCode::NOT_FOUND,
                error_response("netpipe has no such method"),
            ),
        }
    }

    /// Runs a call; none if there is no such method.
    fn dispatch_method(
        self: &Arc<Self>,
        method: &str,
        body: &Value,
        mut is_repeated: bool,
    ) -> Result<Option<Value>> {
        let mut is_again = || std::mem::replace(&mut is_repeated, true);
        let empty = |()| json!({});
        let ipam = deserialize_request::<address::IpamAddressRequest>;
        let ids = deserialize_request::<endpoint::NetworkOrEndpointRequest>;
        Ok(Some(match method.split_once('.').unwrap_or_default() {
            ("Plugin", "Activate") => {
                json!({ "Implements": [NETWORK_DRIVER_API, IPAM_DRIVER_API] })
            }
            (NETWORK_DRIVER_API, "GetCapabilities") => {
                json!({ "Scope": "local", "ConnectivityScope": "local", "GwAllocChecker": true })
            }
            (NETWORK_DRIVER_API, "GwAllocCheck") => self.run_with_store_or_copy(|ctx| {
                let options =
                    network::parse_create_network_options(ctx, &deserialize_request(body)?)?;
                self.pending.mark_creation_started(&options);
                gateway::handle_gw_alloc_check(&self.spared, ctx, &options)
            })?,
            (NETWORK_DRIVER_API, "CreateNetwork") => {
                let request: network::CreateNetworkRequest = deserialize_request(body)?;
                if request.has_tenant_option() {
                    tenant::handle_create_network(self, &request)?
                } else {
                    self.run_with_store(|ctx| network::create(self, ctx, &request))?
                }
                json!({})
            }
            (NETWORK_DRIVER_API, "CreateEndpoint") => self.run_with_store_or_copy(|ctx| {
                endpoint::create(self, ctx, &ids(body)?, is_again())
            })?,
            (NETWORK_DRIVER_API, "Join") => self.run_with_store_or_copy(|ctx| {
                let answer = endpoint::handle_join(self, ctx, &ids(body)?)?;
                late_sandbox::spawn_dns_setup_if_needed(self, ctx, ids(body)?).map(|()| answer)
            })?,
            (NETWORK_DRIVER_API, "EndpointOperInfo") => self.run_with_store_or_copy(|ctx| {
                Ok(endpoint::finish_join_on_oper_info(self, ctx, &ids(body)?))
            })?,
            (NETWORK_DRIVER_API, "ProgramExternalConnectivity") => {
                empty(self.run_with_store_or_copy(|ctx| {
                    ports::program_external_connectivity(self, ctx, ids(body)?)
                })?)
            }
            (NETWORK_DRIVER_API, "RevokeExternalConnectivity") => {
                empty(self.run_with_store_or_copy(|ctx| {
                    ports::revoke_external_connectivity(ctx, &ids(body)?.endpoint)
                })?)
            }
            (NETWORK_DRIVER_API, "Leave" | "DiscoverNew" | "DiscoverDelete") => json!({}),
            (NETWORK_DRIVER_API, "DeleteEndpoint") => {
                self.clean_up_or_queue_retry(DockerCleanupTask::Endpoint(ids(body)?.endpoint))?
            }
            (NETWORK_DRIVER_API, "DeleteNetwork") => self.delete_network(ids(body)?.network)?,
            (IPAM_DRIVER_API, "GetCapabilities") => {
                json!({ "RequiresMACAddress": true, "RequiresRequestReplay": false })
            }
            (IPAM_DRIVER_API, "GetDefaultAddressSpaces") => {
                json!({ "LocalDefaultAddressSpace": "netpipe", "GlobalDefaultAddressSpace": "netpipe" })
            }
            (IPAM_DRIVER_API, "RequestPool") => self
                .run_with_store(|ctx| {
                    pool::handle_request_pool(
                        ctx,
                        &deserialize_request(body)?,
                        self.pending.expire_and_count() > 0,
                    )
                })
                .inspect_err(|_| self.spared.reset(None))?,
            (IPAM_DRIVER_API, "RequestAddress") => self.run_with_store_or_copy(|ctx| {
                address::handle_request_address(self, ctx, &ipam(body)?, is_again())
            })?,
            (IPAM_DRIVER_API, "ReleaseAddress") => {
                empty(address::handle_release_address(self, &ipam(body)?)?)
            }
            (IPAM_DRIVER_API, "ReleasePool") => {
                let pool: pool::DockerPool = ipam(body)?.pool.parse()?;
                self.spared.clear_for_released_subnet(pool.subnet);
                self.pending.remove_pool(&pool);
                self.clean_up_or_queue_retry(DockerCleanupTask::Pool(pool))?
            }
            _ => return Ok(None),
        }))
    }

    /// Runs before the first call is answered.
    fn recover_at_startup(&self) {
        // A failure is retried below, and by Docker's first request for an address.
        let at_boot = StoreAccessMode::restore_with_timeout(STORE_TIMEOUT_AT_BOOT);
        let _ = self.run_with_context(at_boot, Interrupt::default(), |ctx| {
            let outcome = self.boot.retain_previous_boot_addresses(ctx);
            // Calls that have waited for this agent come before it follows Docker's events. After a boot, Docker is
            // starting and would not respond.
            if self.boot.is_new.load(Ordering::Relaxed) {
                return outcome;
            }
            let sockets = Vec::from_iter(netpipe_containers::engine_socket::find(
                ctx.engine.as_deref(),
            ));
            let mut engines = mirrored_network::running_docker_sockets(&sockets)
                .flat_map(|it| mirrored_network::connect_to_engine(it));
            let none = ["0".repeat(64)];
            let stop = &ctx.interrupt;
            let responds =
                engines.any(|mut it| it.try_list_matching_containers("id", &none, stop).is_some());
            self.api_responds.fetch_or(responds, Ordering::Relaxed);
            outcome
        });
        let ctx = self
            .settings
            .build_context(StoreAccessMode::Claim, Interrupt::default());
        // A shared store may be unreachable, and Docker's calls must not wait for it.
        if ctx.is_ok_and(|ctx| ctx.records.is_shared())
            || self
                .run_cleanup_task(&DockerCleanupTask::Recovery, Interrupt::default())
                .is_err()
        {
            (self.queue)(DockerCleanupTask::Recovery);
        }
    }

    fn delete_network(&self, id: String) -> Result<Value> {
        let network = self.run_with_store_or_copy(|ctx| records::load_network_record(ctx, &id));
        let answer = self.clean_up_or_queue_retry(DockerCleanupTask::Network(id))?;
        if let (Ok(network), true) = (network, self.api_responds.load(Ordering::Relaxed)) {
            // The agent tries again after Docker's event, and reports.
            let _ = self.run_with_store(|ctx| mirrored_network::recreate_if_pruned(ctx, &network));
        }
        Ok(answer)
    }

    /// Answers a call that removes something, and queues the cleanup if it fails.
    fn clean_up_or_queue_retry(&self, cleanup: DockerCleanupTask) -> Result<Value> {
        let result = self
            .run_cleanup_task(&cleanup, Interrupt::default())
            .map(|()| json!({}));
        if matches!(&result, Err(error) if error.kind() != ErrorKind::Usage) {
            (self.queue)(cleanup);
        }
        result
    }

    /// Runs a cleanup. The agent's retries pass its `interrupt`, so that they do not delay its shutdown.
    pub fn run_cleanup_task(
        &self,
        cleanup: &DockerCleanupTask,
        interrupt: Interrupt,
    ) -> Result<()> {
        let purpose = match cleanup {
            DockerCleanupTask::Endpoint(_) => StoreAccessMode::RESTORE,
            _ => StoreAccessMode::Claim,
        };
        self.run_with_context(purpose, interrupt, |ctx| match cleanup {
            DockerCleanupTask::Recovery => {
                // Taking the lock removes unfinished networks.
                drop(network::lock_networks_and_delete_unfinished(ctx)?);
                self.boot.retain_previous_boot_addresses(ctx)
            }
            DockerCleanupTask::Endpoint(id) => endpoint::delete(self, ctx, id),
            DockerCleanupTask::Network(id) => {
                let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
                network::delete(ctx, id)
            }
            // Its addresses go with its network.
            DockerCleanupTask::Pool(pool) if pool.has_placeholder_network() => Ok(()),
            DockerCleanupTask::Pool(pool) => address_owner::free_ips_and_unregister_pool(ctx, pool),
            DockerCleanupTask::Addresses => {
                address_owner::free_or_retain_unused_addresses(ctx, &[], true).map(drop)
            }
        })
    }

    /// Does the work of one call, and keeps the local copy current.
    fn run_with_context<T>(
        &self,
        purpose: StoreAccessMode,
        interrupt: Interrupt,
        work: impl FnOnce(&Context) -> Result<T>,
    ) -> Result<T> {
        let state_dir = &self.settings.state_dir;
        let (class, name) = STORE_SWITCH_LOCK;
        let in_fabric = self.settings.membership.as_ref();
        let switch = in_fabric.map(|_| lock::acquire_shared(state_dir, class, name, &interrupt));
        let switch = switch.transpose()?;
        let has_left = switch.is_some() && !FabricFileName::Membership.path(state_dir).exists();
        let settings = if has_left {
            &self.alone
        } else {
            &self.settings
        };
        let ctx = settings.build_context(purpose, interrupt)?;
        let answer = work(&ctx);
        ctx.records.refresh_local_copy(&answer);
        for warning in ctx.take_warnings() {
            (self.warn)(&warning);
        }
        answer
    }

    /// Does work for a container, which the copy is enough for while a shared store is unreachable.
    fn run_with_store_or_copy<T>(&self, work: impl FnMut(&Context) -> Result<T>) -> Result<T> {
        let work = |ctx: &Context| ctx.retry_after_store_outage(work);
        self.run_with_context(StoreAccessMode::RESTORE, Interrupt::default(), work)
    }

    /// Does work that needs the store itself.
    fn run_with_store<T>(&self, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
        self.run_with_context(StoreAccessMode::Claim, Interrupt::default(), work)
    }
}

/// An error for both drivers, which differ in the name of the field.
fn error_response(why: &str) -> Value {
    json!({ "Err": why, "Error": why })
}

/// An address, which Docker writes with or without its prefix length.
fn parse_ip(text: &str) -> Result<Option<IpAddr>> {
    match text.split('/').next() {
        None | Some("") => Ok(None),
        Some(ip) => netpipe_spec::parse_ip(ip).map(Some),
    }
}

fn deserialize_request<T: DeserializeOwned>(request: &Value) -> Result<T> {
    T::deserialize(request).or_fail_with(|| "this is no request of Docker's".into())
}

#[cfg(test)]
mod properties;
