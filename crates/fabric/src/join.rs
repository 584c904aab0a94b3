//! `netpipe fabric join`: adds this host to a fabric.

use std::net::IpAddr;
use std::path::Path;

use crate::enrolment::{self, EnrolmentOutcome, LockedLocalHost, UnderlayOptions};
use crate::protocol::{
    self, CertRenewalResponse, ControlRequest, JoinCommitOrRollback, JoinHello, JoinOffer,
    JoinRequest, JoinResponse,
};
use crate::tls::HostTlsIdentity;
use crate::token::JoinToken;
use crate::{membership_check, pki, underlay};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{HostGlobalOptions, StoreAccessMode};
use netpipe_registry::fabric;
use netpipe_registry::host_records::KeyValueMap;
use netpipe_spec::FabricTransport;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;

/// Refuses to give a manager of release 0.2.0 the records that its hosts would not know.
fn check_older_manager_can_import(records: &KeyValueMap) -> Result<()> {
    let what = if let Some(network) =
        netpipe_host::record_transfer::merge::find_network_with_acl_or_exit(records)
    {
        format!("network `{network}` has default access lists or an exit")
    } else if let Some(service) =
        netpipe_host::record_transfer::services::find_first_service_name(records.keys())
    {
        format!("this host has the service `{service}`")
    } else {
        return Ok(());
    };
    let why = format!("{what}, and the fabric's manager runs an earlier release");
    Err(Error::conflict(why).with_hint("upgrade netpipe on all hosts of the fabric first"))
}

pub fn join(
    options: &HostGlobalOptions,
    token: &JoinToken,
    asked: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<EnrolmentOutcome> {
    let host = LockedLocalHost::open_with_recovery(options, interrupt)?;
    let state_dir = host.state_dir();
    if let Some(own) = &host.membership {
        update_managers_from_token(state_dir, own, token)?;
        return apply_options_and_finish_enrolment(&host, own, asked);
    }
    let key = host.load_or_generate_key()?;
    let records = host.read_local_records()?;
    let identity = HostTlsIdentity {
        chain: vec![pki::self_signed_cert_for_joining_host(&key)?],
        key,
    };
    let hello = ControlRequest::Join(JoinHello {
        secret: token.secret,
        expires: token.expires,
        name: host.alone.host.clone(),
        clock: unix_now_secs(),
    });
    let (mut channel, offer): (_, JoinOffer) = protocol::call_first_reachable_manager(
        &token.manager_addresses(),
        &identity,
        token.fabric,
        &hello,
    )?;
    offer.check_ca(&channel.peer_certificate_chain())?;
    let pairs = records.iter().filter(|_| !offer.knows_lists).cloned();
    let pairs = pairs.map(|(key, value)| (key.into(), value.into()));
    check_older_manager_can_import(&pairs.collect())?;
    let mut own = build_membership_from_offer(&host, &offer, channel.local, asked)?;
    let (vtep, wireguard) = enrolment::probe_ports_and_kernel_and_build_vtep(&host.alone, &own)?;
    let setup = host.plan_setup()?;
    let brought = enrolment::count_attachments_and_networks(&records);
    let mut is_admitted = false;
    let work = || {
        interrupt.fail_if_interrupted()?;
        FabricFileName::Key.write(state_dir, identity.key.serialize_pem())?;
        let welcome: JoinResponse = channel.send_and_receive(&JoinRequest { vtep, records })?;
        is_admitted = true;
        FabricFileName::Ca.write(state_dir, &offer.ca)?;
        offer.ca_history.write(state_dir)?;
        FabricFileName::Certificate.write(state_dir, &welcome.certificate)?;
        wireguard
            .iter()
            .try_for_each(|key| FabricFileName::WireguardKey.write(state_dir, key.to_string()))?;
        own.etcd = welcome
            .etcd
            .map(|credentials| credentials.save(state_dir))
            .transpose()?;
        own.number = welcome.number;
        require_same_store(&host, &own)?;
        host.switch_to_fabric_store(&own, setup, brought)
    };
    match work() {
        Ok(entered) => {
            // The manager also keeps the host if this message is lost.
            let _ = channel.send(&JoinCommitOrRollback::Done);
            Ok(entered)
        }
        // The manager may have admitted this key, so keep it for the next attempt.
        Err(error) if !is_admitted && error.kind() == netpipe_base::ErrorKind::Unreachable => {
            Err(error.with_hint("run the same command again"))
        }
        Err(error) if is_admitted => Err(host
            .roll_back_after_error(error, channel.send_and_receive(&JoinCommitOrRollback::Undo))),
        Err(error) => Err(host.roll_back_after_error(error, Ok(()))),
    }
}

/// Lets a host of the fabric learn from a token where the managers are now.
fn update_managers_from_token(
    state_dir: &Path,
    membership: &FabricMembership,
    token: &JoinToken,
) -> Result<()> {
    if !membership_check::sync_ca_and_match_token(state_dir, token)? {
        return Err(Error::conflict("this host is in another fabric")
            .with_hint("leave that fabric first: netpipe fabric leave"));
    }
    // The token may list managers that this host does not know.
    let known = membership
        .manager_addresses()
        .into_iter()
        .map(|ip| (ip, token.port).into());
    let managers: Vec<_> = token.manager_addresses().into_iter().chain(known).collect();
    let renew = || {
        protocol::call_managers_as_host::<CertRenewalResponse>(
            state_dir,
            &managers,
            &ControlRequest::Renew,
        )
    };
    let renewal = match renew() {
        Err(error) if error.kind() == netpipe_base::ErrorKind::NotFound => {
            crate::locate_store::request_readmission_after_restore(
                state_dir, membership, &managers,
            )
            .map_err(|_| error)?;
            renew()?
        }
        renewed => renewed?,
    };
    if pki::certificate_needs_renewal(FabricFileName::Certificate, state_dir, None) {
        FabricFileName::Certificate.write(state_dir, &renewal.certificate)?;
    }
    FabricMembership::update_file(state_dir, |own| {
        own.adopt_newer_fabric_record(renewal.fabric);
    })?;
    Ok(())
}

/// Builds the membership from a manager's offer. The host's number is assigned later.
fn build_membership_from_offer(
    host: &LockedLocalHost<'_>,
    offer: &JoinOffer,
    source: IpAddr,
    asked: UnderlayOptions,
) -> Result<FabricMembership> {
    let (local, mut address) = asked.local_and_advertised_addresses(|| Ok(source))?;
    if local.is_ipv6() != source.is_ipv6() {
        return Err(Error::usage(format!(
            "the fabric uses addresses of the same IP version as {source}"
        ))
        .with_hint("pass such an address to --advertise, or omit the option"));
    }
    let behind_nat = asked.advertise.is_none() && offer.seen != source;
    if behind_nat && offer.fabric.transport != FabricTransport::Wireguard {
        let seen = offer.seen;
        return Err(Error::failed(format!(
            "this host is behind NAT: it has {source}, and the manager sees {seen}"
        ))
        .with_hint(format!(
            "if {seen} leads to this host alone, repeat the command with --advertise {seen}"
        ))
        .with_hint(
            "otherwise it can join only a fabric that is created with --transport wireguard",
        ));
    }
    if behind_nat {
        address = offer.seen;
    }
    if let Some(remote) = host.alone.records.shared_store_config() {
        let stored = fabric::read_fabric_record(&*remote.connect(&host.alone.host, None)?)?;
        if stored.is_none_or(|fabric| fabric.id != offer.fabric.id) {
            return Err(other_store_configured_error());
        }
    }
    let mtu = asked
        .mtu
        .map_or_else(|| underlay::probe_path_mtu(local, &offer.peers), Ok)?;
    Ok(FabricMembership {
        address,
        behind_nat,
        fixed: asked.choose_pinned_underlay(host, &offer.fabric, local)?,
        ..FabricMembership::new(offer.fabric.clone(), &host.alone.host, local, mtu)
    })
}

fn other_store_configured_error() -> Error {
    Error::conflict("this host is set to another shared store than the fabric's").with_hint(
        "pass the fabric's own URLs to --kv, or leave that store: netpipe setup --kv embedded",
    )
}

/// The host's settings override the fabric's files, so both must name the same store.
pub(super) fn require_same_store(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
) -> Result<()> {
    let fabric_store =
        membership.shared_store_config(host.state_dir(), FabricFileName::Certificate)?;
    match host.alone.records.shared_store_config() {
        Some(given) if !given.is_same_store(&fabric_store) => Err(other_store_configured_error()),
        _ => Ok(()),
    }
}

/// The checks that a manager makes of a new host, for the options of a host that is in the fabric already.
fn reject_new_name_or_taken_address(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    asked: UnderlayOptions,
) -> Result<()> {
    let name = host.options.host_name.as_ref();
    if name.is_some_and(|name| *name != membership.name) {
        return Err(Error::conflict(format!(
            "this host is in the fabric as `{}`",
            membership.name
        ))
        .with_hint("omit --host-name; for another name, first run: netpipe fabric leave"));
    }
    let Some(address) = asked
        .advertise
        .filter(|address| *address != membership.address)
    else {
        return Ok(());
    };
    // A host may need the new address to reach the store, so the hosts that it last knew will do.
    let ctx = host.open_context(StoreAccessMode::Report)?;
    let saved = |_| {
        mesh::read_saved_mesh(host.state_dir())
            .unwrap_or_default()
            .hosts
    };
    let hosts = mesh::read_fabric_hosts(&ctx).unwrap_or_else(saved);
    let Some((_, vtep)) = hosts.0.get(&membership.name) else {
        return Ok(());
    };
    let wanted = fabric::VtepRecord {
        address,
        behind_nat: false,
        ..vtep.clone()
    };
    crate::admission::reject_duplicate_address(&hosts, &membership.name, &wanted)
}

/// A repeated `init` or `join` applies the given options, and finishes an interrupted run.
pub(super) fn apply_options_and_finish_enrolment(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    asked: UnderlayOptions,
) -> Result<EnrolmentOutcome> {
    require_same_store(host, membership)?;
    reject_new_name_or_taken_address(host, membership, asked)?;
    let mut port = membership.fixed.port;
    if asked.port.is_some() && asked.port != underlay::wireguard_port(membership) {
        let ctx = host.open_context(StoreAccessMode::Report)?;
        port = underlay::choose_wireguard_port(&ctx, &membership.fabric, asked.port)?;
    }
    asked.save_to_membership(host.state_dir(), membership)?;
    FabricMembership::update_file(host.state_dir(), |own| own.fixed.port = port)?;
    let own = FabricMembership::read(host.state_dir())?.ok_or_else(crate::not_in_fabric_error)?;
    host.switch_to_fabric_store(&own, host.plan_setup()?, 0)
}
