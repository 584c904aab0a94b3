//! `netpipe fabric init`: creates a fabric with this host as its first manager. The host is
//! admitted like any other, with the records that it already has, and is rolled back after a
//! failure.
//!
//! The store is an external etcd if the host is configured with one, and otherwise the fabric's
//! own.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::admin::{self, FabricAdminClient};
use crate::admission::{AdmissionUndoLog, JoiningHost};
use crate::ca::FabricCa;
use crate::enrolment::{
    self, EnrolmentOutcome, LockedLocalHost, OutdatedAgentPolicy, UnderlayOptions,
};
use crate::etcd_credentials::EtcdCredentials;
use crate::member_process::MemberProcess;
use crate::pki::{CaSigner, PublicKey};
use crate::protocol::JoinRequest;
use crate::{controller_process, join, transport_switch, underlay};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::HostGlobalOptions;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{RECORD_VERSION, encode};
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_store::{Compare, Kv as _, Op, Txn};
use netpipe_sys::signal::Interrupt;

const DEFAULT_TRANSPORT: FabricTransport = FabricTransport::Wireguard;
const DEFAULT_CONTROL_PORT: u16 = 7471;

const MEMBER_START_TIMEOUT: Duration = Duration::from_secs(30);
const MEMBER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub fn init(
    options: &HostGlobalOptions,
    init_options: FabricInitOptions,
    underlay_options: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<EnrolmentOutcome> {
    let host = LockedLocalHost::lock_host_finishing_killed_leave(options, interrupt)?;
    if let Some(membership) = &host.membership {
        return apply_repeated_init_to_existing_fabric(
            &host,
            membership,
            init_options,
            underlay_options,
        );
    }
    if init_options.recover {
        return Err(crate::not_in_fabric_error());
    }

    create_fabric(&host, init_options, underlay_options)
}

fn apply_repeated_init_to_existing_fabric(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    init_options: FabricInitOptions,
    underlay_options: UnderlayOptions,
) -> Result<EnrolmentOutcome> {
    init_options.require_options_fit_existing_fabric(&membership.fabric, underlay_options)?;
    let mut switch = None;
    if init_options.recover {
        crate::recover::recover_as_sole_voter(host, membership)?;
    } else if let Some(transport) = init_options.transport {
        join::require_configured_store_is_fabrics(host, membership)?;
        join::reject_new_name_or_taken_address(host, membership, underlay_options)?;
        switch = transport_switch::probe_and_save_new_fabric_transport(
            host,
            membership,
            transport,
            init_options.port,
        )?;
    }

    let membership =
        FabricMembership::read(host.state_dir())?.ok_or_else(crate::not_in_fabric_error)?;
    let mut outcome =
        join::apply_options_and_finish_enrolment(host, &membership, underlay_options)?;
    if let Some(switch) = switch {
        switch.wait_for_full_size_pings_to_hosts(&outcome.ctx)?;
        outcome.has_set_transport = true;
    }
    Ok(outcome)
}

fn create_fabric(
    host: &LockedLocalHost<'_>,
    init_options: FabricInitOptions,
    underlay_options: UnderlayOptions,
) -> Result<EnrolmentOutcome> {
    let authority = CaSigner::generate()?;
    let local_records = host.read_local_records()?;
    let (membership, etcd) =
        plan_first_host_membership(host, init_options, underlay_options, &authority)?;
    let (vtep, wireguard_key) =
        enrolment::probe_ports_and_kernel_and_build_vtep(&host.standalone_ctx, &membership)?;
    let setup = host.plan_netpipe_setup_command()?;
    let imported_count = enrolment::count_attachments_and_networks(&local_records);
    let host_key = host.load_or_generate_key()?;
    let joining_host = JoiningHost {
        name: &membership.name,
        key: PublicKey::from_pair(&host_key).digest(),
        token: None,
    };

    // `created` is filled in as the store gains records, so that the rollback below knows what to
    // delete.
    let mut created: Option<CreatedFabric> = None;
    let write_and_switch = || {
        let state_dir = host.state_dir();
        // Move aside any member data that an earlier, killed attempt has left.
        crate::member_process::archive_data_dir(state_dir)?;
        write_keys_and_certificates(state_dir, &authority, &host_key, membership.address)?;
        if let Some(wireguard_key) = &wireguard_key {
            FabricFileName::WireguardKey.write(state_dir, wireguard_key.to_string())?;
        }
        if let Some(credentials) = etcd {
            credentials.save(state_dir)?;
        }

        let join_request = JoinRequest { vtep, records: local_records };
        bootstrap_store_with_first_host(
            host,
            &membership,
            &joining_host,
            &join_request,
            &mut created,
        )?;
        host.switch_to_fabric_store(&membership, setup, imported_count, OutdatedAgentPolicy::Reject)
    };

    write_and_switch().map_err(|error| {
        // Only an external etcd needs a rollback; the fabric's own store is deleted with the
        // member's files.
        let etcd_rollback = match created.filter(|_| membership.etcd.is_some()) {
            Some(created) => created.undo_fabric_creation_in_store(&joining_host),
            None => Ok(()),
        };
        roll_back_init(host, &membership, error, etcd_rollback)
    })
}

/// Builds the first host's membership. Also returns the credentials of the external etcd, if the
/// host is configured to use one.
fn plan_first_host_membership(
    host: &LockedLocalHost<'_>,
    init_options: FabricInitOptions,
    underlay_options: UnderlayOptions,
    authority: &CaSigner,
) -> Result<(FabricMembership, Option<EtcdCredentials>)> {
    let (local, address) = underlay_options
        .local_and_advertised_addresses(underlay::choose_default_underlay_address)?;
    // A shared store that the host is configured with becomes the fabric's external etcd.
    let shared_store = host.standalone_ctx.records.shared_store_config();
    let etcd = shared_store.map(EtcdCredentials::from_store_config).transpose()?;
    let mtu = match underlay_options.mtu {
        Some(mtu) => mtu,
        None => underlay::link_mtu_or_default(local)?,
    };

    let fabric = init_options.build_fabric_record(authority.certificate_digest()?, address)?;
    let pinned_underlay = init_options
        .underlay_with_wireguard_port(underlay_options)
        .choose_fixed_underlay_settings(host, &fabric, local)?;
    let membership = FabricMembership {
        fixed: pinned_underlay,
        etcd: etcd.as_ref().map(|credentials| credentials.etcd.clone()),
        address,
        votes: etcd.is_none(),
        ..FabricMembership::new(fabric, &host.standalone_ctx.host, local, mtu)
    };
    Ok((membership, etcd))
}

/// The options that apply to the whole fabric.
#[derive(Debug, Clone, Copy, Default)]
pub struct FabricInitOptions {
    pub transport: Option<FabricTransport>,
    pub port: Option<u16>,
    pub control_port: Option<u16>,
    /// Whether to make this host's store member the only voter, because the other voters are
    /// permanently lost.
    pub recover: bool,
}

impl FabricInitOptions {
    /// Builds the fabric-wide settings, with defaults for omitted options. `id` is the digest of
    /// the first CA's certificate.
    pub(super) fn build_fabric_record(
        &self,
        id: HexBytes32,
        first_manager: IpAddr,
    ) -> Result<FabricRecord> {
        self.reject_port_for_gre()?;
        let transport = self.transport.unwrap_or(DEFAULT_TRANSPORT);
        Ok(FabricRecord {
            version: RECORD_VERSION,
            id,
            transport,
            port: self.port.or(transport.default_udp_port()),
            control_port: self.control_port.unwrap_or(DEFAULT_CONTROL_PORT),
            managers: vec![first_manager],
            generation: 1,
            transport_chosen: Some(1),
        })
    }

    fn reject_port_for_gre(&self) -> Result<()> {
        if self.port.is_some() && self.transport == Some(FabricTransport::Gre) {
            return Err(Error::usage("GRE has no port").with_hint("omit --port"));
        }
        Ok(())
    }

    /// Returns `underlay_options` with the `--port` of a WireGuard fabric, so that this host uses
    /// that port instead of choosing a free one.
    fn underlay_with_wireguard_port(&self, underlay_options: UnderlayOptions) -> UnderlayOptions {
        let is_wireguard =
            self.transport.unwrap_or(DEFAULT_TRANSPORT) == FabricTransport::Wireguard;
        let port = self.port.filter(|_| is_wireguard);
        UnderlayOptions { port, ..underlay_options }
    }

    /// Fails if a repeated `init` names a port that cannot change, or combines a new transport with
    /// a change that its probe would not have tested.
    fn require_options_fit_existing_fabric(
        &self,
        fabric: &FabricRecord,
        underlay_options: UnderlayOptions,
    ) -> Result<()> {
        self.reject_port_for_gre()?;
        let new_transport = self.transport.filter(|&transport| transport != fabric.transport);
        let has_other_port =
            new_transport.is_none() && self.port.is_some_and(|port| Some(port) != fabric.port);
        if has_other_port || self.control_port.is_some_and(|port| port != fabric.control_port) {
            return Err(fabric_port_mismatch_error());
        }

        let changes_more =
            self.recover || underlay_options.advertise.is_some() || underlay_options.mtu.is_some();
        match new_transport {
            Some(transport) if changes_more => Err(Error::conflict(
                "a new transport cannot be combined with --advertise, --mtu or --recover",
            )
            .with_hint(format!(
                "run the command without --transport, and then: {}",
                command!("netpipe fabric init --transport", transport)
            ))),
            _ => Ok(()),
        }
    }
}

pub(super) fn fabric_port_mismatch_error() -> Error {
    Error::conflict("this host is in a fabric with other ports")
        .with_hint("see `netpipe fabric status`; --port changes only together with --transport")
}

/// What a failed `init` must remove from the store, once it has written the fabric's record.
struct CreatedFabric {
    admin: FabricAdminClient,
    /// `None` until the first host has been admitted.
    admission: Option<AdmissionUndoLog>,
}

impl CreatedFabric {
    /// Undoes the first host's admission, if it happened, and deletes the fabric's record.
    fn undo_fabric_creation_in_store(self, first_host: &JoiningHost<'_>) -> Result<()> {
        if let Some(undo_log) = &self.admission {
            self.admin.roll_back_admission(first_host, undo_log)?;
        }
        self.admin.kv.delete(&keys::fabric_settings_key())?;
        Ok(())
    }
}

fn write_keys_and_certificates(
    state_dir: &Path,
    authority: &CaSigner,
    host_key: &rcgen::KeyPair,
    address: IpAddr,
) -> Result<()> {
    FabricFileName::Key.write(state_dir, host_key.serialize_pem())?;
    FabricCa::from_initial_signer(authority).install(state_dir)?;

    let public_key = PublicKey::from_pair(host_key);
    let host_certificate = authority.issue_host_certificate(&public_key)?;
    FabricFileName::Certificate.write(state_dir, host_certificate)?;
    let manager_certificate = authority.issue_manager_certificate(&public_key, address)?;
    FabricFileName::ManagerCertificate.write(state_dir, manager_certificate)?;
    Ok(())
}

/// Rolls back a failed `init` on this host. Also deletes the first daily backup, which the
/// controller may already have made.
fn roll_back_init(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    error: Error,
    etcd_rollback: Result<()>,
) -> Error {
    let error = host.roll_back_after_error(error, etcd_rollback);
    let _ = crate::backup::daily::remove_all(host.state_dir(), membership);
    error
}

/// Opens the external etcd, or starts the first store member in `state_dir` and waits until it
/// responds.
///
/// A started member is returned too, and stops when the caller drops it.
pub(super) fn start_or_open_store(
    host: &LockedLocalHost<'_>,
    state_dir: &Path,
    membership: &FabricMembership,
) -> Result<(FabricAdminClient, Option<MemberProcess>)> {
    let store_config = admin::store_client_config_as_manager(
        state_dir,
        membership,
        host.standalone_ctx.records.shared_store_config(),
    )?;
    if membership.etcd.is_some() {
        let connect_timeout = None;
        let _connection = store_config.connect(&membership.name, connect_timeout)?;
        let runs_own_store = false;
        return Ok((FabricAdminClient::open(&store_config, runs_own_store)?, None));
    }

    let log = controller_process::open_log(state_dir)?;
    // With an empty list of peers, the member creates a new store instead of joining one.
    let mut member = MemberProcess::start(state_dir, membership, &[], log)?;
    let retry_timer = (host.standalone_ctx.interrupt)
        .new_interruptible_retry_timer(MEMBER_START_TIMEOUT, Duration::from_millis(10));
    loop {
        let connection = store_config.connect(&membership.name, Some(MEMBER_CONNECT_TIMEOUT));
        let MemberProcess(child) = &mut member;
        let is_running = matches!(child.try_wait(), Ok(None));
        let error = match connection {
            Ok(_connection) => {
                let runs_own_store = true;
                return Ok((FabricAdminClient::open(&store_config, runs_own_store)?, Some(member)));
            }
            Err(error) => error,
        };

        // A member that runs but does not answer yet is still starting. If it has exited, its log
        // may say why.
        let is_starting = is_running && error.kind() == ErrorKind::Unreachable;
        if !is_starting || !retry_timer.sleep_before_retry()? {
            let log = FabricFileName::Log.read_if_exists(state_dir)?;
            return Err(member_start_error(&log.unwrap_or_default(), &error));
        }
    }
}

/// Builds the error for a member that does not start. The first error in its `log` is preferred to
/// the `connect_error`.
fn member_start_error(log: &str, connect_error: &Error) -> Error {
    let logged_error = log.lines().find_map(|line| line.strip_prefix("error: "));
    Error::failed(format!(
        "the member of the store does not start: {}",
        logged_error.unwrap_or(&connect_error.to_string())
    ))
}

/// Writes the fabric's first records, and notes in `created` what a rollback has to delete.
///
/// The store member runs only during this call; the controller starts it again.
fn bootstrap_store_with_first_host(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    joining_host: &JoiningHost<'_>,
    join_request: &JoinRequest,
    created: &mut Option<CreatedFabric>,
) -> Result<()> {
    let (admin, _member) = start_or_open_store(host, host.state_dir(), membership)?;
    let if_no_fabric = Txn::when([Compare::key_missing_txn_guard(keys::fabric_settings_key())]);
    let put = Op::put(keys::fabric_settings_key(), encode(&membership.fabric)?);
    if !admin.kv.txn(&if_no_fabric.then([put]))?.succeeded {
        return Err(Error::conflict("this store already has a fabric")
            .with_hint("join it with a token from one of its managers, or pass another --kv-prefix")
            .with_hint("if all its hosts are lost: netpipe kv del --prefix /netpipe/v1/fabric/"));
    }

    // From here on, a failure must remove the fabric again, so tell the caller what exists.
    let CreatedFabric { admin, admission } =
        created.insert(CreatedFabric { admin, admission: None });
    if admin.runs_own_store {
        admin.enable_auth()?;
    }
    *admission = Some(admin.add_joining_host(joining_host, join_request)?);

    // Record which store member belongs to this host. The new store has just that one.
    if admin.runs_own_store {
        let id = admin.list_members()?.first().map(|member| member.id);
        admin.update_record(
            &keys::node_enrolment_key(&membership.name),
            |node: &mut NodeRecord| {
                node.member = id;
            },
        )?;
    }
    Ok(())
}
