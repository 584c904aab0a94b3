//! The steps that `netpipe fabric init` and `netpipe fabric join` share to bring this host, with
//! the records of its running containers, into a fabric. If a step fails,
//! `LockedLocalHost::roll_back_after_error` returns the host to its own store.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::former_stores::{self, ReturnToEtcd};
use crate::{controller_process, listener, pki, underlay};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, ShellCommand, command};
use netpipe_context::records::membership::{
    self, FabricFileName, FabricMembership, PinnedUnderlay,
};
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode, agent, settings_file};
use netpipe_exec::{fault_injection, overlay};
use netpipe_host::firewall_check;
use netpipe_host::record_transfer::merge::is_transferable_key;
use netpipe_host::setup::{self, SetupPaths, SetupPlan, systemd};
use netpipe_registry::fabric::{FabricHosts, FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::host_records::KeyValueMap;
use netpipe_registry::record::RECORD_VERSION;
use netpipe_registry::{host, keys};
use netpipe_spec::{HexBytes32, escape_and_truncate};
use netpipe_store::local::takeover::is_embedded_store_taken_over_by_server;
use netpipe_store::{Kv as _, LocalKv};
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::lock::{self, FileLock};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::hub::wireguard_sync;
use netpipe_tenants::{ConvergeComponentId, ConvergeScope, lookup, mesh};

/// How long to wait for a store that was just started.
const STORE_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a host without a voting store member waits for the store. It only has to outlast an
/// election or a busy manager.
const NON_VOTER_STORE_TIMEOUT: Duration = Duration::from_millis(7500);
/// The timeout of one attempt to connect to the store. It can be short, because a starting member
/// refuses at once.
const STORE_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The options `--advertise`, `--mtu` and `--port`, as they apply to this host's underlay. Each is
/// `None` if it was not given.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnderlayOptions {
    pub advertise: Option<IpAddr>,
    pub mtu: Option<u32>,
    pub port: Option<u16>,
}

impl UnderlayOptions {
    /// Returns the source address of this host's packets, and the address that other hosts send to.
    ///
    /// `find_source_address` returns the kernel's choice of a source address. There are three
    /// cases:
    ///
    /// - No `--advertise`: the kernel's choice serves as both addresses.
    /// - `--advertise` names an address of this host: that address serves as both.
    /// - `--advertise` names another address, such as that of a router which forwards to the host:
    ///   packets leave from the kernel's choice, which must have the same IP version.
    pub(super) fn local_and_advertised_addresses(
        &self,
        find_source_address: impl FnOnce() -> Result<IpAddr>,
    ) -> Result<(IpAddr, IpAddr)> {
        let Some(address) = self.advertise else {
            return find_source_address().map(|local| (local, local));
        };
        if !underlay::is_routable_unicast(address) {
            return Err(Error::usage(format!("other hosts cannot reach {address}"))
                .with_hint("pass an address that they can reach to --advertise"));
        }

        let local =
            if underlay::is_local_address(address)? { address } else { find_source_address()? };
        if local.is_ipv6() == address.is_ipv6() {
            Ok((local, address))
        } else {
            Err(Error::usage(format!(
                "{address} is not an address of this host, and has a different IP version than \
                 {local}"
            )))
        }
    }

    /// Builds the underlay settings that a new host keeps fixed: its WireGuard port, and whether
    /// its source address `local` was given with `--advertise`.
    pub(super) fn choose_fixed_underlay_settings(
        &self,
        host: &LockedLocalHost<'_>,
        fabric: &FabricRecord,
        local: IpAddr,
    ) -> Result<PinnedUnderlay> {
        Ok(PinnedUnderlay {
            is_given: self.advertise == Some(local),
            link: None,
            port: underlay::choose_wireguard_port(&host.standalone_ctx, fabric, self.port)?,
        })
    }

    /// Saves `--advertise` and `--mtu` of a repeated `init` or `join` to the membership file.
    pub(super) fn save_address_and_mtu_to_membership(
        &self,
        state_dir: &Path,
        membership: &FabricMembership,
    ) -> Result<()> {
        // With a new `--advertise` that is not one of this host's addresses, the host keeps its
        // present source address.
        let new_addresses = match self.advertise {
            Some(_) => Some(self.local_and_advertised_addresses(|| Ok(membership.local))?),
            None => None,
        };
        if new_addresses.is_some_and(|(local, _)| local.is_ipv6() != membership.local.is_ipv6()) {
            return Err(Error::usage(format!(
                "the fabric uses addresses of the same IP version as {}",
                membership.address
            )));
        }

        let result = FabricMembership::update_membership_file(state_dir, |stored| {
            // Also update `chosen`, the preferred address and MTU, to which the host returns
            // whenever it can.
            let (chosen_local, chosen_mtu) = &mut stored.chosen;
            if let Some((local, address)) = new_addresses {
                *chosen_local = local;
                stored.local = local;
                stored.address = address;
                stored.behind_nat = false;
                // `is_given` keeps the host on this source address even when its network changes.
                // `link` is cleared, because it would tie the host to one interface.
                stored.fixed.is_given = local == address;
                stored.fixed.link = None;
            }
            if let Some(mtu) = self.mtu {
                *chosen_mtu = mtu;
                stored.mtu = mtu;
            }
        });
        result.map(drop)
    }
}

pub struct EnrolmentOutcome {
    /// A context on the fabric's store.
    pub ctx: Context,
    /// Whether the host was in no fabric before.
    pub is_new: bool,
    /// Whether the command has changed or confirmed the transport of an existing fabric.
    pub has_set_transport: bool,
    /// The number of attachments and networks that were imported from the host.
    pub imported_count: usize,
    /// Whether systemd keeps the host's agent running.
    pub has_units: bool,
}

/// Only a first `init` or `join` can be rolled back, and so may fail because of another host's release.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OutdatedAgentPolicy {
    Reject,
    Ignore,
}

/// A host that is entering or leaving a fabric. It holds a lock that excludes any other `init`,
/// `join` or `leave`.
pub(super) struct LockedLocalHost<'o> {
    pub options: &'o HostGlobalOptions,
    /// A context that uses the host's own store, ignoring any fabric.
    pub standalone_ctx: Context,
    /// The membership as it was when the lock was taken, or `None` if the host was in no fabric.
    pub membership: Option<FabricMembership>,
    /// The embedded store's records, as they were read for the import.
    pub imported_records: OnceCell<KeyValueMap>,
    _lock: FileLock,
}

impl<'o> LockedLocalHost<'o> {
    /// Locks a host that is about to enter a fabric, after finishing any `leave` that was killed.
    pub fn lock_host_finishing_killed_leave(
        options: &'o HostGlobalOptions,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        let host = Self::lock_host_and_read_membership(options, interrupt)?;
        // A killed `netpipe fabric leave` may have deleted the membership, but not the fabric's
        // other files.
        if host.membership.is_none() && crate::leave::finish_interrupted_leave(&host)? {
            host.delete_membership_and_use_local_store()?;
        }
        Ok(host)
    }

    /// Locks the host and reads its membership, without finishing a `leave` that was killed. Fails
    /// without `CAP_NET_ADMIN`.
    pub fn lock_host_and_read_membership(
        options: &'o HostGlobalOptions,
        interrupt: &Interrupt,
    ) -> Result<Self> {
        if !capability::read_effective_set()?.contains(&Capability::NetAdmin) {
            return Err(Error::failed("no permission to set up this host for a fabric")
                .with_hint("run as root"));
        }

        let mut settings = options.with_settings_file_defaults()?.to_settings_without_fabric()?;
        settings.state_dir = std::path::absolute(&settings.state_dir)
            .or_fail_with(|| "cannot find the state directory".into())?;

        // The lock's name is empty because a host has just one lock of the class `fabric`.
        let _lock = lock::acquire_exclusive(&settings.state_dir, "fabric", "", interrupt)?;
        let membership = FabricMembership::read(&settings.state_dir)?;
        // A host in a fabric keeps the name that it has there. Any other host is refused if
        // `netpipe kv serve` has imported its records and no `--kv` points to that server.
        if let Some(existing) = &membership {
            settings.host_name = Some(existing.name.clone());
        } else if settings.remote.is_none()
            && is_embedded_store_taken_over_by_server(&settings.state_dir)
        {
            return Err(Error::conflict("a member of `netpipe kv serve` has this host's records")
                .with_hint(
                    "specify that store with --kv, or stop the member and run: netpipe kv \
                     take-back",
                ));
        }

        let standalone_ctx = settings.build_context(StoreAccessMode::Claim, interrupt.clone())?;
        Ok(Self { options, standalone_ctx, membership, imported_records: OnceCell::new(), _lock })
    }

    pub fn state_dir(&self) -> &Path {
        &self.standalone_ctx.state_dir
    }

    /// Opens a new context that, unlike `standalone_ctx`, uses the fabric's store if the host is a
    /// member.
    pub fn open_context(&self, access_mode: StoreAccessMode) -> Result<Context> {
        self.options.build_context(access_mode, self.standalone_ctx.interrupt.clone())
    }

    /// Returns the transferable records in the host's local store, as keys and values, or none if
    /// the host has moved to a shared store.
    pub fn read_local_records(&self) -> Result<Vec<(String, String)>> {
        self.standalone_ctx.records.check_embedded_store_allowed()?;
        // Either `netpipe kv serve` has imported the records, or the host keeps a copy of its
        // records in a shared store.
        if is_embedded_store_taken_over_by_server(self.state_dir())
            || self.standalone_ctx.records.open_local_copy().is_some()
        {
            return Ok(Vec::new());
        }

        let kv = LocalKv::open_read_only(self.state_dir());
        let name = &self.standalone_ctx.host;
        // The records were written under another host name, for example before the host was
        // renamed. They would not be imported as this host's.
        if let Some(other) = host::list_host_names(&kv)?.into_iter().find(|other| other != name) {
            return Err(Error::conflict(format!(
                "this host's records have the name `{}`, and it would join as `{name}`",
                escape_and_truncate(&other)
            ))
            .with_hint(format!(
                "pass {}, or remove those records: {}",
                ShellCommand::default().option("--host-name", Some(&other)),
                command!("netpipe host del").operand(&other)
            )));
        }

        let records = self.read_embedded_records()?;
        let records = self.imported_records.get_or_init(|| records).clone();
        let to_text = |bytes| {
            String::from_utf8(bytes)
                .or_fail_with(|| "a record is not valid text: see `netpipe check`".into())
        };
        records.into_iter().map(|(key, value)| Ok((to_text(key)?, to_text(value)?))).collect()
    }

    pub fn read_embedded_records(&self) -> Result<KeyValueMap> {
        let kv = LocalKv::open_read_only(self.state_dir());
        let mut pairs = kv.get_prefix(&keys::root_prefix())?;
        pairs.retain(|pair| is_transferable_key(&self.standalone_ctx.host, &pair.key));
        Ok(pairs.into_iter().map(|pair| (pair.key, pair.value)).collect())
    }

    /// Returns the host's key from an interrupted join, or generates a new key.
    pub fn load_or_generate_key(&self) -> Result<rcgen::KeyPair> {
        pki::read_private_key_file(FabricFileName::Key, self.state_dir())
            .or_else(|_| pki::generate_key())
    }

    /// Plans what `netpipe setup` would do. Returns `None` if the host's settings name another
    /// state directory.
    pub fn plan_netpipe_setup_command(&self) -> Result<Option<SetupPlan>> {
        let root = settings_file::resolve_setup_root(self.options.custom_state_dir());
        let paths = SetupPaths::under_root(&root);
        let configured =
            settings_file::SettingsFile::load_from_root(&root)?.options.state_dir_or_default();
        let is_other_state_dir =
            self.options.state_dir.as_ref().is_some_and(|state_dir| *state_dir != configured);
        // `is_host` means that the setup would write to this machine's real `/`.
        if paths.is_host && is_other_state_dir {
            return Ok(None);
        }

        // Leave the store options out, because the store's address comes from the fabric's files.
        let options = HostGlobalOptions { remote: Default::default(), ..self.options.clone() };

        let store_member_settings = None;
        let adds_docker_runtime = false;
        SetupPlan::new(
            &options,
            store_member_settings,
            adds_docker_runtime,
            paths,
            self.standalone_ctx.interrupt.clone(),
        )
        .map(Some)
    }

    /// Switches this host to the fabric's store. After a failure,
    /// [`LockedLocalHost::delete_membership_and_use_local_store`] undoes the switch.
    pub fn switch_to_fabric_store(
        &self,
        membership: &FabricMembership,
        setup: Option<SetupPlan>,
        imported_count: usize,
        outdated_agents: OutdatedAgentPolicy,
    ) -> Result<EnrolmentOutcome> {
        let state_dir = self.state_dir();
        self.standalone_ctx.interrupt.fail_if_interrupted()?;
        // A repeated `init` or `join` already has a membership file.
        let mut return_to_etcd = None;
        if self.membership.is_none() {
            return_to_etcd = ReturnToEtcd::delete_hosts_outdated_etcd_records(self, membership)?;
            membership.write(state_dir)?;
        }
        fault_injection::inject_if_due("the membership")?;

        // A running agent under systemd starts the controller itself.
        let ctx = self.open_context(StoreAccessMode::Claim)?;
        let has_units =
            setup.as_ref().is_some_and(|plan| plan.paths.is_host) && systemd::is_init_system();
        if agent::running_pid(state_dir).is_none() || !has_units {
            controller_process::start(state_dir)?;
        }
        let ctx = wait_for_store(&ctx)?;
        if outdated_agents == OutdatedAgentPolicy::Reject {
            ctx.records.reject_outdated_agents()?;
        }
        if let Err(error) = former_stores::import_late_changes(self, &ctx) {
            ctx.warn(format!(
                "the last changes in the former store may be missing: {error}; see `netpipe check`"
            ));
        }
        netpipe_tenants::converge(&ctx, ConvergeScope::Component(&ConvergeComponentId::Hub))?;

        if let Some(plan) = setup {
            install_and_start_agent(&ctx, state_dir, &plan, has_units)?;
        }

        if let Some(return_to_etcd) = return_to_etcd {
            return_to_etcd.finish(&ctx);
        }
        reconcile_host_routers_or_warn(&ctx);
        warn_of_blocking_firewall_rules(&ctx);

        Ok(EnrolmentOutcome {
            ctx,
            is_new: self.membership.is_none(),
            has_set_transport: false,
            imported_count,
            has_units,
        })
    }

    /// Removes the membership from this host, and switches back to the local store.
    pub fn delete_membership_and_use_local_store(&self) -> Result<()> {
        let state_dir = self.state_dir();
        // `self.membership` dates from when the lock was taken, so look for a file that was written
        // since.
        let had_membership =
            self.membership.is_some() || FabricFileName::Membership.path(state_dir).exists();
        if had_membership {
            self.standalone_ctx.records.delete_fabric_membership()?;
        }

        controller_process::stop(state_dir)?;
        membership::remove_dir_with_retries(&membership::fabric_dir_path(state_dir))?;

        // Bring the routers and devices in line with the local store. Do so even if the host had no
        // membership, because a killed command may have left the fabric's network namespace behind.
        if had_membership || lookup::is_in_fabric_or_has_leftover_hub(&self.standalone_ctx)? {
            let ctx = self.standalone_ctx.to_uninterruptible();
            reconcile_host_routers_or_warn(&ctx);
            for warning in ctx.take_warnings() {
                self.standalone_ctx.warn(warning);
            }
        }
        Ok(())
    }

    /// Undoes the local changes after `error`, and adds a hint on whether the rollback succeeded.
    ///
    /// `remote_rollback` is the result of the caller's own undoing elsewhere, such as asking the
    /// manager to take back this host's admission.
    pub fn roll_back_after_error(&self, error: Error, remote_rollback: Result<()>) -> Error {
        match remote_rollback.and(self.delete_membership_and_use_local_store()) {
            // Do not add the hint "nothing has changed" to an error that already says so.
            Ok(()) if error.hints().iter().any(|hint| hint.starts_with("nothing")) => error,
            Ok(()) => error.with_hint("nothing has changed"),
            Err(rollback_error) => {
                error.with_hint(format!("the rollback was incomplete: {rollback_error}"))
            }
        }
    }
}

/// Runs the setup `plan`. With `has_units`, systemd starts the agent, which then takes over the
/// controller.
fn install_and_start_agent(
    ctx: &Context,
    state_dir: &Path,
    plan: &SetupPlan,
    has_units: bool,
) -> Result<()> {
    let was_running = agent::running_pid(state_dir).is_some();
    plan.run(has_units)?;
    for text in plan.ctx.take_warnings() {
        ctx.warn(text);
    }

    if has_units && !was_running {
        // Stop the controller, so that the agent restarts it in the agent's systemd unit, where a
        // logout does not kill it.
        controller_process::stop(state_dir)?;
        wait_for_store(ctx)?;
    }
    Ok(())
}

fn warn_of_blocking_firewall_rules(ctx: &Context) {
    firewall_check::warn_of_blocking_rules(ctx, |survey| {
        survey.collect_rules_blocking_fabric_hosts(mesh::read_fabric_hosts(ctx)?)?;
        let managed_networks = lookup::read_managed_networks(ctx)?;
        for name in managed_networks.networks.keys() {
            netpipe_tenants::firewall_check::collect_outbound_firewall_blockers(
                survey,
                &managed_networks,
                name,
            )?;
        }
        Ok(())
    });
}

/// Checks that the fabric's ports are free, and that the kernel can create the fabric's tunnels.
/// Returns the host's tunnel endpoint (VTEP) record, and its private key if the fabric uses
/// WireGuard.
pub(super) fn probe_ports_and_kernel_and_build_vtep(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<(VtepRecord, Option<HexBytes32>)> {
    ctx.require_supported_kernel()?;
    require_free_ports(membership)?;
    try_out_tunnels_and_build_vtep(membership)
}

/// Like `probe_ports_and_kernel_and_build_vtep`, for a host whose controller has the ports.
pub(super) fn try_out_tunnels_and_build_vtep(
    membership: &FabricMembership,
) -> Result<(VtepRecord, Option<HexBytes32>)> {
    let private_key = wireguard_sync::generate_private_key()?;
    let mut vtep = build_vtep_without_wireguard_key(membership)?;
    vtep.wireguard = try_out_tunnels(membership, &vtep, private_key)?;

    let uses_wireguard = vtep.wireguard.is_some();
    Ok((vtep, uses_wireguard.then_some(private_key)))
}

/// Fails unless the control port can be bound, and for the fabric's own store also that store's
/// ports, which follow it.
fn require_free_ports(membership: &FabricMembership) -> Result<()> {
    let control_port = membership.fabric.control_port;
    let last_port = match membership.etcd {
        None => membership.fabric.store_raft_peer_port(),
        Some(_) => control_port,
    };
    for port in control_port..=last_port {
        listener::bind_control_port(membership.local, port)?;
    }
    Ok(())
}

fn build_vtep_without_wireguard_key(membership: &FabricMembership) -> Result<VtepRecord> {
    Ok(VtepRecord {
        version: RECORD_VERSION,
        address: membership.address,
        mtu: membership.mtu,
        wireguard: None,
        behind_nat: membership.behind_nat,
        leaving: false,
        member_fails: false,
        subnets: underlay::subnets_to_publish()?,
        addresses: underlay::addresses_to_publish()?,
        // Assume the fabric's first CA; the controller corrects this if the CA has been rotated.
        ca: Some(membership.fabric.id),
        port: underlay::wireguard_port(membership),
        local: underlay::local_address_behind_nat(membership),
        reachable_hosts: BTreeSet::new(),
    })
}

/// Creates, in a scratch namespace, the tunnels that this host would have to an imaginary second
/// host. Returns the public key for `private_key` if one of them is a WireGuard tunnel.
fn try_out_tunnels(
    membership: &FabricMembership,
    vtep: &VtepRecord,
    private_key: HexBytes32,
) -> Result<Option<HexBytes32>> {
    // The imaginary host's name and key do not matter, and it borrows this host's endpoint.
    let dummy_peer = NodeRecord {
        version: RECORD_VERSION,
        number: membership.number + 1,
        key: private_key,
        manager: false,
        member: None,
    };
    let hosts = FabricHosts([(String::new(), (dummy_peer, vtep.clone()))].into());
    let hub = netpipe_tenants::hub::desired::build_desired_hub_netns_config(
        &membership.overlay_config(),
        &hosts,
        netpipe_spec::StoreId::random(),
    );

    let mut public_key = None;
    for tunnel in &hub.tunnels {
        public_key = overlay::try_tunnel_in_scratch_netns(tunnel, private_key)?.or(public_key);
    }
    Ok(public_key)
}

pub(super) fn wait_for_store(base_ctx: &Context) -> Result<Context> {
    // Wait longer on a voter, whose own store member may still be starting.
    let is_voter = base_ctx.membership.as_ref().is_some_and(|membership| membership.votes);
    let timeout = if is_voter { STORE_START_TIMEOUT } else { NON_VOTER_STORE_TIMEOUT };
    let retry_timer =
        base_ctx.interrupt.new_interruptible_retry_timer(timeout, Duration::from_millis(20));

    loop {
        let ctx = base_ctx.with_new_store_connection(base_ctx.interrupt.clone());
        // Open the connection explicitly, to give it a short timeout.
        let connected = match &ctx.records.config().remote {
            Some(remote) => remote.connect(&ctx.host, Some(STORE_CONNECT_TIMEOUT)).map(drop),
            None => Ok(()),
        };
        // The store counts as ready once the list of hosts can be read from it.
        let Err(error) = connected.and_then(|()| FabricHosts::read(ctx.records.kv()?)) else {
            return Ok(ctx);
        };
        // Retry only while the store is unreachable and time is left. Waiting does not cure other
        // errors.
        if error.kind() != ErrorKind::Unreachable || !retry_timer.sleep_before_retry()? {
            return Err(add_open_store_ports_hint(&ctx, error));
        }
    }
}

/// Points to the managers' firewalls if a host without a vote cannot reach the fabric's own store.
/// Returns other errors unchanged.
fn add_open_store_ports_hint(ctx: &Context, error: Error) -> Error {
    let is_unreachable = error.kind() == ErrorKind::Unreachable;
    match &ctx.membership {
        Some(membership) if is_unreachable && membership.etcd.is_none() && !membership.votes => {
            error.replace_hints(format!(
                "open TCP ports {} and {} on the managers",
                membership.fabric.store_client_port(),
                membership.fabric.store_raft_peer_port()
            ))
        }
        _ => error,
    }
}

/// Converges the host's routers and devices with its current store. Failures are only warnings,
/// because the agent or `check --repair` fixes them later.
pub(super) fn reconcile_host_routers_or_warn(ctx: &Context) {
    if let Err(error) = netpipe_tenants::converge(ctx, ConvergeScope::Host) {
        ctx.warn(format!("cannot update the host: {error}; see `netpipe check`"));
    }
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    ctx.records.refresh_local_copy(&Ok(()));
}

pub(super) fn count_attachments_and_networks(records: &[(String, String)]) -> usize {
    records
        .iter()
        .map(|(key, _)| key.as_bytes())
        .filter(|key| {
            keys::parse_attachment_id(key).is_some() || keys::parse_network_name(key).is_some()
        })
        .count()
}
