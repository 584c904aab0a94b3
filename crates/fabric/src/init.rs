//! `netpipe fabric init`: creates a fabric with this host as its first manager.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use crate::admin::{self, FabricAdminClient};
use crate::admission::{AdmissionUndoLog, JoiningHost};
use crate::ca::FabricCa;
use crate::enrolment::{self, EnrolmentOutcome, LockedLocalHost, UnderlayOptions};
use crate::etcd_credentials::EtcdCredentials;
use crate::member_process::MemberProcess;
use crate::pki::{CaSigner, PublicKey};
use crate::protocol::JoinRequest;
use crate::{controller_process, underlay};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::HostGlobalOptions;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord};
use netpipe_registry::keys;
use netpipe_registry::record::{RECORD_VERSION, encode};
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_store::{Compare, Kv as _, Op, Txn};
use netpipe_sys::signal::Interrupt;

const DEFAULT_CONTROL_PORT: u16 = 7471;

/// How long to wait for a new member to respond.
const MEMBER_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The options that are fixed when a fabric is created.
#[derive(Debug, Clone, Copy, Default)]
pub struct FabricInitOptions {
    pub transport: Option<FabricTransport>,
    pub port: Option<u16>,
    pub control_port: Option<u16>,
    /// Whether this host's member continues alone, because the other voters are permanently lost.
    pub recover: bool,
}

impl FabricInitOptions {
    pub(super) fn build_fabric_record(
        &self,
        id: HexBytes32,
        first: IpAddr,
    ) -> Result<FabricRecord> {
        let transport = self.transport.unwrap_or(FabricTransport::Vxlan);
        if self.port.is_some() && transport.default_udp_port().is_none() {
            return Err(Error::usage("GRE has no port").with_hint("omit --port"));
        }
        Ok(FabricRecord {
            version: RECORD_VERSION,
            id,
            transport,
            port: self.port.or(transport.default_udp_port()),
            control_port: self.control_port.unwrap_or(DEFAULT_CONTROL_PORT),
            managers: vec![first],
            generation: 1,
        })
    }

    /// A WireGuard port that was given is also this host's, and no free one replaces it.
    fn underlay_with_wireguard_port(&self, asked: UnderlayOptions) -> UnderlayOptions {
        let is_own = self.transport == Some(FabricTransport::Wireguard);
        let port = self.port.filter(|_| is_own);
        UnderlayOptions { port, ..asked }
    }

    fn require_match_with_fabric(&self, fabric: &FabricRecord) -> Result<()> {
        let is_same = self
            .transport
            .is_none_or(|transport| transport == fabric.transport)
            && self.port.is_none_or(|port| Some(port) == fabric.port)
            && self
                .control_port
                .is_none_or(|port| port == fabric.control_port);
        if is_same {
            Ok(())
        } else {
            Err(Error::conflict("this host is in a fabric with another transport or other ports")
                .with_hint("see `netpipe fabric status`; to start again, run `netpipe fabric leave` on each host"))
        }
    }
}

pub fn init(
    options: &HostGlobalOptions,
    fixed: FabricInitOptions,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<EnrolmentOutcome> {
    let host = LockedLocalHost::open_with_recovery(options, interrupt)?;
    if let Some(own) = &host.membership {
        fixed.require_match_with_fabric(&own.fabric)?;
        if fixed.recover {
            crate::recover::recover_as_sole_voter(&host, own)?;
        }
        return crate::join::apply_options_and_finish_enrolment(&host, own, asked);
    }
    if fixed.recover {
        return Err(crate::not_in_fabric_error());
    }
    let authority = CaSigner::generate()?;
    let records = host.read_local_records()?;
    let (local, address) =
        asked.local_and_advertised_addresses(underlay::choose_default_address)?;
    let remote = host.alone.records.shared_store_config();
    let etcd = remote.map(EtcdCredentials::from_store_config).transpose()?;
    let mtu = asked
        .mtu
        .map_or_else(|| underlay::link_mtu_or_default(local), Ok)?;
    let fabric = fixed.build_fabric_record(authority.certificate_digest()?, address)?;
    let own = FabricMembership {
        fixed: fixed
            .underlay_with_wireguard_port(asked)
            .choose_pinned_underlay(&host, &fabric, local)?,
        etcd: etcd.as_ref().map(|credentials| credentials.etcd.clone()),
        address,
        votes: etcd.is_none(),
        ..FabricMembership::new(fabric, &host.alone.host, local, mtu)
    };
    let (vtep, wireguard) = enrolment::probe_ports_and_kernel_and_build_vtep(&host.alone, &own)?;
    let setup = host.plan_setup()?;
    let brought = enrolment::count_attachments_and_networks(&records);
    let key = host.load_or_generate_key()?;
    let public = PublicKey::from_pair(&key);
    let applicant = JoiningHost {
        name: &own.name,
        key: public.digest(),
        token: None,
    };
    let mut created = None;
    let work = || {
        let state_dir = host.state_dir();
        // An earlier attempt that was killed may have left a member's data.
        crate::member_process::archive_data_dir(state_dir)?;
        FabricFileName::Key.write(state_dir, key.serialize_pem())?;
        FabricCa::from_initial_signer(&authority).install(state_dir)?;
        FabricFileName::Certificate.write(state_dir, authority.issue_host_certificate(&public)?)?;
        FabricFileName::ManagerCertificate.write(
            state_dir,
            authority.issue_manager_certificate(&public, address)?,
        )?;
        wireguard
            .iter()
            .try_for_each(|key| FabricFileName::WireguardKey.write(state_dir, key.to_string()))?;
        etcd.map(|credentials| credentials.save(state_dir))
            .transpose()?;
        let application = JoinRequest { vtep, records };
        bootstrap_store_with_first_host(&host, &own, &applicant, &application, &mut created)?;
        host.switch_to_fabric_store(&own, setup, brought)
    };
    work().map_err(|error| {
        // The fabric's own store is deleted with the member's files; only an external etcd needs a rollback.
        let in_etcd = created.filter(|_| own.etcd.is_some());
        let undone = in_etcd.map_or(
            Ok(()),
            |(admin, admitted): (FabricAdminClient, Option<AdmissionUndoLog>)| {
                admitted
                    .iter()
                    .try_for_each(|admitted| admin.roll_back_admission(&applicant, admitted))?;
                Ok(admin.kv.delete(&keys::fabric_settings_key()).map(drop)?)
            },
        );
        roll_back_init(&host, &own, error, undone)
    })
}

/// Also deletes the first daily backup, which the controller may have made of a fabric that now never was.
fn roll_back_init(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    error: Error,
    in_etcd: Result<()>,
) -> Error {
    let error = host.roll_back_after_error(error, in_etcd);
    let _ = crate::backup::daily::remove_all(host.state_dir(), membership);
    error
}

/// Opens the external etcd, or starts a first member in `state_dir` and waits until it answers.
pub(super) fn start_or_open_store(
    host: &LockedLocalHost<'_>,
    state_dir: &Path,
    membership: &FabricMembership,
) -> Result<(FabricAdminClient, Option<MemberProcess>)> {
    let remote = admin::store_client_config_as_manager(
        state_dir,
        membership,
        host.alone.records.shared_store_config(),
    )?;
    let start = || {
        MemberProcess::start(
            state_dir,
            membership,
            &[],
            controller_process::open_log(state_dir)?,
        )
    };
    let mut member = membership.etcd.is_none().then(start).transpose()?;
    let deadline =
        (host.alone.interrupt).retry_timer(MEMBER_START_TIMEOUT, Duration::from_millis(10));
    let admin = loop {
        let asked = remote.connect(
            &membership.name,
            member.as_ref().map(|_| MEMBER_START_TIMEOUT / 30),
        );
        let is_starting = member
            .as_mut()
            .is_some_and(|member| member.0.try_wait().is_ok_and(|ended| ended.is_none()));
        match asked {
            Ok(_) => break FabricAdminClient::open(&remote, member.is_some())?,
            Err(error)
                if error.kind() == ErrorKind::Unreachable
                    && is_starting
                    && deadline.sleep_before_retry()? => {}
            Err(error) if member.is_none() => return Err(error),
            Err(error) => {
                let log = FabricFileName::Log
                    .read_if_exists(state_dir)?
                    .unwrap_or_default();
                let why = log.lines().find_map(|line| line.strip_prefix("error: "));
                return Err(Error::failed(format!(
                    "the member of the store does not start: {}",
                    why.unwrap_or(&error.to_string())
                )));
            }
        }
    };
    Ok((admin, member))
}

/// Writes the fabric's first records. The member runs only during this call; the controller starts it again.
fn bootstrap_store_with_first_host(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    applicant: &JoiningHost<'_>,
    application: &JoinRequest,
    created: &mut Option<(FabricAdminClient, Option<AdmissionUndoLog>)>,
) -> Result<()> {
    let (admin, _member) = start_or_open_store(host, host.state_dir(), membership)?;
    let first = Txn::when([Compare::key_missing(keys::fabric_settings_key())]);
    let put = Op::put(keys::fabric_settings_key(), encode(&membership.fabric)?);
    if !admin.kv.txn(&first.then([put]))?.succeeded {
        return Err(Error::conflict("this store has a fabric already")
            .with_hint("join it with a token from one of its managers, or pass another --kv-prefix")
            .with_hint("if all its hosts are lost: netpipe kv del --prefix /netpipe/v1/fabric/"));
    }
    let (admin, admitted) = created.insert((admin, None));
    if admin.has_members {
        admin.enable_auth()?;
    }
    *admitted = Some(admin.add_joining_host(applicant, application)?);
    if admin.has_members {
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
