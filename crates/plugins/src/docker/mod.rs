//! netpipe as Docker's network driver and IPAM driver. This file dispatches each of Docker's calls
//! to its handler; start at `DockerDriver::handle_request`.
//!
//! A shared store may be out of reach, so a handler runs through one of these wrappers:
//! - `run_with_store_or_offline_copy`, for calls about a container, which should start anyway. It falls
//!   back on this host's local copy of the records (the access mode `RESTORE`).
//! - `run_passing_is_retry_flag` does the same, for calls that reserve or create something, and so must
//!   know of an earlier attempt.
//! - `run_with_store`, for creating a network, which has to fail instead (the mode `Claim`).
//! - `clean_up_or_queue_retry`, for removals. Docker never repeats one that has failed, so the
//!   agent queues a `DockerCleanupTask` and retries by itself.

mod access;
mod address;
pub mod address_owner;
pub mod dns;
mod endpoint;
mod gateway;
mod gateway_bridge;
mod ifname;
mod late_sandbox;
pub mod mirrored_network;
mod network;
pub mod network_removal;
mod options;
mod pool;
mod port_bindings;
mod ports;
mod reboot;
mod records;
mod requesting_container;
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
use std::time::{Duration, Instant};

use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{format_error_line, option_spellings};
use netpipe_base::{ErrorKind, Result, ResultExt as _};
use netpipe_context::records::membership::{FabricFileName, STORE_SWITCH_LOCK};
use netpipe_context::records::{ELECTION_TIMEOUT, STORE_RESTART_TIMEOUT, STORE_TIMEOUT_AT_BOOT};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_dns::DockerEndpointFiles;
use netpipe_plan::InterfaceRoute;
use netpipe_spec::{NetworkName, escape_and_truncate};
use netpipe_sys::lock;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// The agent's persistent warning for when Docker calls the driver, but its API is not reachable at
/// the configured socket.
pub const API_UNREACHABLE_WARNING: &str =
    "cannot reach Docker's API, so new backends get no connections";

const NETWORK_DRIVER_API: &str = "NetworkDriver";
const IPAM_DRIVER_API: &str = "IpamDriver";

/// A cleanup that the agent retries if it fails.
///
/// Docker only logs a failed removal, and never repeats it. Retrying later is safe, because Docker
/// never reuses an ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DockerCleanupTask {
    /// Cleans up after a reboot or a killed agent.
    Recovery,
    Endpoint(String),
    Network(String),
    /// Frees a released pool's addresses, and unregisters the pool.
    Pool(pool::DockerPool),
    /// Frees the addresses of removed containers, and retains those of stopped containers. Queued
    /// instead of retrying a failed `ReleaseAddress`, whose address may be in use again by then.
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

/// The directory in which a Docker daemon keeps its files, as that daemon reported it.
struct CachedDataRoot {
    daemon_pid: i32,
    /// `None` from Docker 28 on, where the data root is not needed.
    path: Option<PathBuf>,
}

/// The driver's state between Docker's calls, shared by the plugin server, the agent's queue and
/// the DNS server.
pub struct DockerDriver {
    settings: ResolvedHostOptions,
    /// The settings without a fabric, used after the host has left its fabric and until the agent
    /// restarts.
    standalone_settings: ResolvedHostOptions,
    queue_cleanup: Box<dyn Fn(DockerCleanupTask) + Send + Sync>,
    /// Adds a warning to the agent's log, because Docker does not show a driver's warnings.
    warn: Box<dyn Fn(&str) + Send + Sync>,
    /// Whether this process owns the plugin socket. An agent without the socket still follows
    /// Docker's events.
    pub is_serving: bool,
    /// The state files that record each endpoint's network namespace.
    pub sandboxes: DockerEndpointFiles,
    /// Called with a starting container that has the label `netpipe.discovery`, and the path of its
    /// network namespace.
    pub serve_discovery_client: OnceLock<DiscoveryClientCallback>,
    /// Whether Docker's API responds. A starting daemon accepts requests but answers none until its
    /// containers have restarted, and those need their addresses first.
    pub api_responds: AtomicBool,
    /// The PID of the Docker daemon that made the latest call.
    daemon_pid: std::sync::atomic::AtomicI32,
    data_root: Mutex<Option<CachedDataRoot>>,
    /// Held while a call deletes the endpoints of exited containers, so that parallel container
    /// starts do not delete an endpoint twice.
    ended_endpoints_lock: Mutex<()>,
    /// Recently allocated addresses whose reservations may still lack their container's name.
    recent_allocations: Mutex<Vec<(NetworkName, IpAddr)>>,
    /// For each engine socket, the endpoints and addresses last found without a container, and the
    /// time of that check.
    unclaimed: Mutex<BTreeMap<PathBuf, sync::UnclaimedEndpointScanResult>>,
    /// For each endpoint, its container's first process, if `Join` has found it.
    container_pids: Mutex<BTreeMap<String, u32>>,
    /// For each endpoint, the services that its `Join` created. They are deleted if the container's
    /// start fails.
    new_services: Mutex<BTreeMap<String, CreatedServiceIds>>,
    /// For each joining endpoint, the routes of other links that were temporarily removed because
    /// they conflict with its addresses.
    displaced_routes: Mutex<BTreeMap<String, Vec<InterfaceRoute>>>,
    /// The gateways that only keep a subnet's first address free while Docker creates a network.
    placeholder_gateways: gateway::PlaceholderGateways,
    /// When the driver started. `pending` does not list networks whose creation began before that
    /// time.
    started_at: Instant,
    /// The Docker networks with the `tenant` option that are still being created.
    pending: tenant::pending::PendingTenantNetworks,
    /// The progress of keeping containers' addresses across a reboot of the host.
    pub boot: reboot::PostRebootIpRetentionState,
}

impl DockerDriver {
    /// Handles one of Docker's calls, and returns the HTTP status and the response. A handler's
    /// error gets status 200, as Docker expects.
    ///
    /// `is_repeated` means that the agent was restarted during the call, so the previous process
    /// may already have handled some or all of it.
    fn handle_request(
        self: &Arc<Self>,
        method: &str,
        body: &[u8],
        is_repeated: bool,
    ) -> (StatusCode, Value) {
        let body_json = match serde_json::from_slice(body) {
            Ok(body_json) => body_json,
            // The handshake and the `Get…` calls have no arguments, so their body does not matter.
            Err(_) if method == "Plugin.Activate" || method.contains("Driver.Get") => Value::Null,
            Err(_) if body.is_empty() => {
                let message = "netpipe: Docker retried a request without its body: try again";
                return (StatusCode::OK, error_response(message));
            }
            Err(_) => return (StatusCode::BAD_REQUEST, error_response("invalid JSON")),
        };

        let is_network_creation =
            method.ends_with("RequestPool") || method.ends_with("CreateNetwork");
        // Most calls wait only as long as the store needs to elect a leader. Two kinds wait longer:
        // a repeated call must see the previous agent's writes, and a new network needs the store
        // itself.
        let timeout = if is_repeated || is_network_creation {
            STORE_RESTART_TIMEOUT
        } else {
            ELECTION_TIMEOUT
        };
        self.wait_for_current_store_copy(timeout);

        match self.dispatch_method(method, &body_json, is_repeated) {
            Ok(Some(response)) => (StatusCode::OK, response),
            Ok(None) => (StatusCode::NOT_FOUND, error_response("netpipe has no such method")),
            Err(mut error) => {
                if is_network_creation && self.may_have_missed_start_of_network_creation() {
                    error = error.with_hint(
                        "the agent has just started: if that interrupted this command, repeat it",
                    );
                }
                let error = option_spellings::for_docker().respell_error(&error);
                let message = format!("netpipe: {}", format_error_line(&error));
                (StatusCode::OK, error_response(&message))
            }
        }
    }

    /// Returns whether the agent started so recently that a `docker network create` may have sent
    /// its first calls to the previous process.
    fn may_have_missed_start_of_network_creation(&self) -> bool {
        self.started_at.elapsed() < tenant::pending::NETWORK_CREATION_TIMEOUT
    }

    /// Waits up to `timeout` for the local copy of the store to catch up. The copy may lack a write
    /// whose response a killed agent never received.
    ///
    /// Does not wait while Docker's API is unresponsive, as it is during Docker's start.
    fn wait_for_current_store_copy(&self, timeout: Duration) {
        if !self.api_responds.load(Ordering::Relaxed) {
            return;
        }
        let is_stale = self.settings.cache.iter().any(|cache| !cache.is_current());
        if is_stale
            && let Ok(ctx) =
                self.settings.build_context(StoreAccessMode::Read, Interrupt::default())
        {
            ctx.records.wait_for_store(timeout, &ctx.interrupt);
        }
    }

    fn dispatch_method(
        self: &Arc<Self>,
        method: &str,
        body: &Value,
        is_repeated: bool,
    ) -> Result<Option<Value>> {
        match method.split_once('.').unwrap_or_default() {
            ("Plugin", "Activate") => {
                Ok(Some(json!({ "Implements": [NETWORK_DRIVER_API, IPAM_DRIVER_API] })))
            }
            (NETWORK_DRIVER_API, method) => self.dispatch_network_method(method, body, is_repeated),
            (IPAM_DRIVER_API, method) => self.dispatch_ipam_method(method, body, is_repeated),
            _ => Ok(None),
        }
    }

    fn dispatch_network_method(
        self: &Arc<Self>,
        method: &str,
        body: &Value,
        is_repeated: bool,
    ) -> Result<Option<Value>> {
        let response = match method {
            "GetCapabilities" => {
                json!({ "Scope": "local", "ConnectivityScope": "local", "GwAllocChecker": true })
            }
            "GwAllocCheck" => self.answer_gw_alloc_check(body)?,
            "CreateNetwork" => self.create_network(body)?,
            "CreateEndpoint" => self.create_endpoint(body, is_repeated)?,
            "Join" => self.join_endpoint(body)?,
            "EndpointOperInfo" => self.finish_join_on_endpoint_info_call(body)?,
            "ProgramExternalConnectivity" => self.publish_ports(body)?,
            "RevokeExternalConnectivity" => self.unpublish_ports(body)?,
            "Leave" => self.leave_endpoint(body)?,
            // The discovery notifications need no action, but must succeed.
            "DiscoverNew" | "DiscoverDelete" => json!({}),
            "DeleteEndpoint" => self.delete_endpoint(body)?,
            "DeleteNetwork" => self.delete_network(parse_endpoint_request(body)?.network)?,
            _ => return Ok(None),
        };
        Ok(Some(response))
    }

    fn dispatch_ipam_method(
        self: &Arc<Self>,
        method: &str,
        body: &Value,
        is_repeated: bool,
    ) -> Result<Option<Value>> {
        let response = match method {
            "GetCapabilities" => {
                json!({ "RequiresMACAddress": true, "RequiresRequestReplay": false })
            }
            "GetDefaultAddressSpaces" => {
                json!({ "LocalDefaultAddressSpace": "netpipe", "GlobalDefaultAddressSpace": "netpipe" })
            }
            "RequestPool" => self.request_pool(body)?,
            "RequestAddress" => self.request_address(body, is_repeated)?,
            "ReleaseAddress" => self.release_address(body)?,
            "ReleasePool" => self.release_pool(body)?,
            _ => return Ok(None),
        };
        Ok(Some(response))
    }

    /// Handles `GwAllocCheck`, with which Docker asks whether it should allocate a gateway address
    /// for a network that it is about to create.
    fn answer_gw_alloc_check(&self, body: &Value) -> Result<Value> {
        self.run_with_store_or_offline_copy(|ctx| {
            let options = network::parse_create_network_options(ctx, &deserialize_request(body)?)?;
            self.pending.mark_creation_started(&options);
            gateway::handle_gw_alloc_check(&self.placeholder_gateways, ctx, &options)
        })
    }

    fn create_network(self: &Arc<Self>, body: &Value) -> Result<Value> {
        let request: network::CreateNetworkRequest = deserialize_request(body)?;
        if let Some(choice) = request.tenant_choice() {
            tenant::handle_create_network(self, &request, choice)?;
        } else {
            self.run_with_store(|ctx| network::create(self, ctx, &request))?;
        }
        Ok(json!({}))
    }

    fn create_endpoint(self: &Arc<Self>, body: &Value, is_repeated: bool) -> Result<Value> {
        self.run_passing_is_retry_flag(is_repeated, |ctx, is_retry| {
            endpoint::create(self, ctx, &parse_endpoint_request(body)?, is_retry)
        })
    }

    fn join_endpoint(self: &Arc<Self>, body: &Value) -> Result<Value> {
        self.run_with_store_or_offline_copy(|ctx| {
            let mut response = endpoint::handle_join(self, ctx, &parse_endpoint_request(body)?)?;
            gateway_bridge::isolate_or_decline_docker_gwbridge(ctx, &mut response)?;
            // If the container's namespace does not exist yet, a thread sets up DNS once it does.
            late_sandbox::spawn_dns_setup_if_needed(self, ctx, parse_endpoint_request(body)?)?;
            Ok(response)
        })
    }

    /// Handles `EndpointOperInfo`, which the driver uses to finish the work of `Join`.
    fn finish_join_on_endpoint_info_call(self: &Arc<Self>, body: &Value) -> Result<Value> {
        self.run_with_store_or_offline_copy(|ctx| {
            let request = parse_endpoint_request(body)?;
            gateway_bridge::isolate_new_ports_or_warn(ctx);
            Ok(endpoint::finish_join_on_oper_info(self, ctx, &request))
        })
    }

    fn publish_ports(self: &Arc<Self>, body: &Value) -> Result<Value> {
        self.run_with_store_or_offline_copy(|ctx| {
            ports::program_external_connectivity(self, ctx, parse_endpoint_request(body)?)
        })?;
        Ok(json!({}))
    }

    fn unpublish_ports(&self, body: &Value) -> Result<Value> {
        self.run_with_store_or_offline_copy(|ctx| {
            ports::revoke_external_connectivity(ctx, &parse_endpoint_request(body)?.endpoint)
        })?;
        Ok(json!({}))
    }

    fn leave_endpoint(&self, body: &Value) -> Result<Value> {
        let endpoint_id = parse_endpoint_request(body)?.endpoint;
        if endpoint::has_container_exited(self, &endpoint_id) {
            // `DeleteEndpoint` follows, and reports a failure that lasts.
            let _ = self.run_with_store_or_offline_copy(|ctx| {
                endpoint::delete_endpoint_if_veth(self, ctx, &endpoint_id)
            });
        }
        Ok(json!({}))
    }

    fn delete_endpoint(&self, body: &Value) -> Result<Value> {
        let endpoint_id = parse_endpoint_request(body)?.endpoint;
        self.clean_up_or_queue_retry(DockerCleanupTask::Endpoint(endpoint_id))
    }

    fn request_pool(&self, body: &Value) -> Result<Value> {
        let result = self.run_with_store(|ctx| {
            let request: pool::IpamPoolRequest = deserialize_request(body)?;
            let is_creating_tenant_network =
                self.pending.is_pool_for_pending_tenant_network(request.has_subnet());
            pool::handle_request_pool(ctx, &request, is_creating_tenant_network)
        });
        if result.is_err() {
            // The network's creation has failed, so stop tracking its gateways.
            let creation_start = None;
            self.placeholder_gateways.reset(creation_start);
        }
        result
    }

    fn request_address(&self, body: &Value, is_repeated: bool) -> Result<Value> {
        self.run_passing_is_retry_flag(is_repeated, |ctx, is_retry| {
            address::handle_request_address(self, ctx, &deserialize_request(body)?, is_retry)
        })
    }

    fn release_address(&self, body: &Value) -> Result<Value> {
        address::handle_release_address(self, &deserialize_request(body)?)?;
        Ok(json!({}))
    }

    fn release_pool(&self, body: &Value) -> Result<Value> {
        let request: address::IpamAddressRequest = deserialize_request(body)?;
        let pool: pool::DockerPool = request.pool.parse()?;

        self.placeholder_gateways.clear_for_released_subnet(pool.subnet);
        self.pending.remove_pool(&pool);
        self.clean_up_or_queue_retry(DockerCleanupTask::Pool(pool))
    }

    /// Recovers from a reboot or a killed agent. Runs before the driver handles its first call.
    fn recover_at_startup(&self) {
        // Ignore a failure here: the recovery task below retries, and so does Docker's first
        // address request.
        let _ = self.retain_addresses_and_probe_api();

        // With a shared store, only queue the recovery: the store may be unreachable, and Docker's
        // calls must not wait for it.
        let recovery = DockerCleanupTask::Recovery;
        if self.uses_shared_store()
            || self.run_cleanup_task(&recovery, Interrupt::default()).is_err()
        {
            (self.queue_cleanup)(recovery);
        }
    }

    /// Keeps the containers' addresses from before a reboot, and notes whether Docker's API responds.
    fn retain_addresses_and_probe_api(&self) -> Result<()> {
        let at_boot = StoreAccessMode::restore_access_mode_with_timeout(STORE_TIMEOUT_AT_BOOT);
        self.run_with_context(at_boot, Interrupt::default(), |ctx| {
            let outcome = self.boot.retain_previous_boot_addresses(ctx);
            // Probe Docker's API now, because the driver handles waiting calls before the agent
            // subscribes to Docker's events. Skip the probe after a boot, when Docker is starting
            // and would not respond.
            let has_just_booted = self.boot.is_new.load(Ordering::Relaxed);
            if !has_just_booted && probe_docker_api(ctx) {
                self.api_responds.store(true, Ordering::Relaxed);
            }
            outcome
        })
    }

    fn uses_shared_store(&self) -> bool {
        self.settings
            .build_context(StoreAccessMode::Claim, Interrupt::default())
            .is_ok_and(|ctx| ctx.records.is_shared())
    }

    /// Handles `DeleteNetwork`.
    ///
    /// If the agent had created the Docker network for a netpipe network, and the user has merely
    /// pruned it, this also tries to recreate it.
    fn delete_network(&self, id: String) -> Result<Value> {
        // Read the record before the cleanup deletes it.
        let record_result =
            self.run_with_store_or_offline_copy(|ctx| records::load_network_record(ctx, &id));
        let response = self.clean_up_or_queue_retry(DockerCleanupTask::Network(id))?;
        if let Ok(deleted_network) = record_result
            && self.api_responds.load(Ordering::Relaxed)
        {
            // Ignore a failure: the agent retries on Docker's event, and reports the error then.
            let _ = self
                .run_with_store(|ctx| mirrored_network::recreate_if_pruned(ctx, &deleted_network));
        }
        Ok(response)
    }

    /// Runs the cleanup for one of Docker's removal calls. If it fails, except with a usage error,
    /// queues it for a retry.
    fn clean_up_or_queue_retry(&self, cleanup: DockerCleanupTask) -> Result<Value> {
        let result = self.run_cleanup_task(&cleanup, Interrupt::default()).map(|()| json!({}));
        if matches!(&result, Err(error) if error.kind() != ErrorKind::Usage) {
            (self.queue_cleanup)(cleanup);
        }
        result
    }

    /// Runs a cleanup task. For a retry, the agent passes its own `interrupt`, so that the task
    /// cannot delay the agent's shutdown.
    pub fn run_cleanup_task(
        &self,
        cleanup: &DockerCleanupTask,
        interrupt: Interrupt,
    ) -> Result<()> {
        // Deleting an endpoint works with the local copy. The other tasks need the store itself.
        let access_mode = match cleanup {
            DockerCleanupTask::Endpoint(_) => StoreAccessMode::RESTORE,
            _ => StoreAccessMode::Claim,
        };

        self.run_with_context(access_mode, interrupt, |ctx| match cleanup {
            DockerCleanupTask::Recovery => {
                // Taking the lock also deletes networks whose creation never finished.
                drop(network::lock_networks_and_delete_unfinished(ctx)?);
                self.boot.retain_previous_boot_addresses(ctx)
            }
            DockerCleanupTask::Endpoint(id) => endpoint::delete(self, ctx, id),
            DockerCleanupTask::Network(id) => {
                let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
                network::delete(ctx, id)
            }
            // The pool belonged to a tenant's network that had no name yet. Its addresses are freed
            // together with that network.
            DockerCleanupTask::Pool(pool) if pool.has_placeholder_network() => Ok(()),
            DockerCleanupTask::Pool(pool) => address_owner::free_ips_and_unregister_pool(ctx, pool),
            DockerCleanupTask::Addresses => {
                // Free or retain an unused address at once if its container is known, instead of
                // waiting for a second check.
                let previously_unused = [];
                let at_once = true;
                address_owner::free_or_retain_unused_addresses(ctx, &previously_unused, at_once)
                    .map(drop)
            }
        })
    }

    /// Runs `work` in a new context, then refreshes the local copy of the store and logs the
    /// warnings.
    fn run_with_context<T>(
        &self,
        access_mode: StoreAccessMode,
        interrupt: Interrupt,
        work: impl FnOnce(&Context) -> Result<T>,
    ) -> Result<T> {
        let state_dir = &self.settings.state_dir;
        let (class, name) = STORE_SWITCH_LOCK;
        // The user may run `netpipe fabric leave` at any time, which switches the host to its local
        // store. The lock keeps that from happening during `work`.
        let store_switch_lock = if self.settings.membership.is_some() {
            Some(lock::acquire_shared(state_dir, class, name, &interrupt)?)
        } else {
            None
        };

        // The host has left its fabric since the agent loaded its settings, so those settings point
        // at a store that the host no longer uses.
        let has_left_fabric =
            store_switch_lock.is_some() && !FabricFileName::Membership.path(state_dir).exists();
        let settings = if has_left_fabric { &self.standalone_settings } else { &self.settings };

        let ctx = settings.build_context(access_mode, interrupt)?;
        let result = work(&ctx);
        ctx.records.refresh_local_copy(&result);
        for warning in ctx.take_warnings() {
            (self.warn)(&warning);
        }
        result
    }

    /// Runs `work` in a context that falls back to the local copy of the store while a shared store
    /// is unreachable. Used for the calls that concern a container.
    fn run_with_store_or_offline_copy<T>(
        &self,
        work: impl FnMut(&Context) -> Result<T>,
    ) -> Result<T> {
        let work = |ctx: &Context| ctx.retry_after_store_outage(work);
        self.run_with_context(StoreAccessMode::RESTORE, Interrupt::default(), work)
    }

    /// Like `run_with_store_or_offline_copy`, but tells `work` whether it is a retry: a call that Docker
    /// repeats, or a second run after a store outage.
    fn run_passing_is_retry_flag<T>(
        &self,
        is_repeated: bool,
        work: impl Fn(&Context, bool) -> Result<T>,
    ) -> Result<T> {
        let mut is_retry = is_repeated;
        self.run_with_store_or_offline_copy(|ctx| {
            let result = work(ctx, is_retry);
            is_retry = true;
            result
        })
    }

    fn run_with_store<T>(&self, work: impl FnOnce(&Context) -> Result<T>) -> Result<T> {
        self.run_with_context(StoreAccessMode::Claim, Interrupt::default(), work)
    }
}

const CONTAINER_ID_LEN: usize = 64;

/// Returns whether Docker's API answers a query for a container that does not exist.
fn probe_docker_api(ctx: &Context) -> bool {
    let sockets = Vec::from_iter(netpipe_containers::engine_socket::find(ctx.engine.as_deref()));
    let mut engines = mirrored_network::running_docker_sockets(&sockets)
        .flat_map(|socket| mirrored_network::connect_to_engine(socket));
    let unused_id = ["0".repeat(CONTAINER_ID_LEN)];
    engines.any(|mut engine| {
        engine.try_list_matching_containers("id", &unused_id, &ctx.interrupt).is_some()
    })
}

/// Builds an error response with both field names: the network driver API uses `Err`, and the IPAM
/// API uses `Error`.
fn error_response(message: &str) -> Value {
    json!({ "Err": message, "Error": message })
}

/// Parses an address, which Docker sends with or without a prefix length. Returns `None` if `text`
/// is empty.
fn parse_ip(text: &str) -> Result<Option<IpAddr>> {
    match text.split('/').next() {
        None | Some("") => Ok(None),
        Some(ip) => netpipe_spec::parse_ip(ip).map(Some),
    }
}

fn parse_endpoint_request(body: &Value) -> Result<endpoint::DockerDriverRequest> {
    deserialize_request(body)
}

fn deserialize_request<T: DeserializeOwned>(request: &Value) -> Result<T> {
    T::deserialize(request).or_fail_with(|| "invalid Docker plugin request".into())
}

#[cfg(test)]
mod properties;
