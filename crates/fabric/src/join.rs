//! `netpipe fabric join`: adds this host to a fabric. `protocol` has the join's five messages.
//!
//! On a host that is already in the fabric, the command finishes an interrupted join, or applies
//! options such as a new `--advertise` address.

use std::net::IpAddr;
use std::path::Path;

use crate::enrolment::{
    self, EnrolmentOutcome, LockedLocalHost, OutdatedAgentPolicy, UnderlayOptions,
};
use crate::protocol::{
    self, CertRenewalResponse, ControlRequest, JoinCommitDecision, JoinHello, JoinOffer,
    JoinRequest, JoinResponse,
};
use crate::tls::HostTlsIdentity;
use crate::token::JoinToken;
use crate::{etcd_credentials, membership_check, pki, underlay};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_context::{HostGlobalOptions, StoreAccessMode};
use netpipe_registry::fabric;
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh;

pub fn join(
    options: &HostGlobalOptions,
    token: &JoinToken,
    underlay_options: UnderlayOptions,
    interrupt: &Interrupt,
) -> Result<EnrolmentOutcome> {
    let host = LockedLocalHost::lock_host_finishing_killed_leave(options, interrupt)?;
    let state_dir = host.state_dir();
    if let Some(membership) = &host.membership {
        update_managers_from_token(state_dir, membership, token)?;
        // The last step reports a login that still fails.
        let _ = etcd_credentials::log_in_or_fetch_credentials(&HostGlobalOptions {
            remote: Default::default(),
            ..options.clone()
        });
        // The managers' record may have brought another transport, and with it another port.
        let updated = FabricMembership::read(state_dir)?.ok_or_else(crate::not_in_fabric_error)?;
        return apply_options_and_finish_enrolment(&host, &updated, underlay_options);
    }

    let key = host.load_or_generate_key()?;
    let records = host.read_local_records()?;
    // The host has no certificate from the fabric yet, so it presents its key in a self-signed one.
    let identity =
        HostTlsIdentity { chain: vec![pki::self_signed_cert_for_joining_host(&key)?], key };

    // `token.fabric` is the digest of the fabric's CA, by which the host authenticates the manager.
    let hello = ControlRequest::Join(JoinHello {
        secret: token.secret,
        expires: token.expires,
        name: host.standalone_ctx.host.clone(),
        clock: unix_now_secs(),
    });
    let (mut channel, offer): (_, JoinOffer) = protocol::call_first_reachable_manager(
        &token.manager_addresses(),
        &identity,
        token.fabric,
        &hello,
    )?;
    offer.check_ca(&channel.peer_certificate_chain())?;

    let mut membership =
        build_membership_from_offer(&host, &offer, channel.local, underlay_options)?;
    let (vtep, wireguard_key) =
        enrolment::probe_ports_and_kernel_and_build_vtep(&host.standalone_ctx, &membership)?;
    let setup = host.plan_netpipe_setup_command()?;
    let imported_count = enrolment::count_attachments_and_networks(&records);

    // `is_admitted` tells the error handling below how far `enrol` got.
    let mut is_admitted = false;
    let enrol = || {
        interrupt.fail_if_interrupted()?;
        FabricFileName::Key.write(state_dir, identity.key.serialize_pem())?;
        let response: JoinResponse = channel.send_and_receive(&JoinRequest { vtep, records })?;
        is_admitted = true;

        save_certs_and_keys_from_join_reply(
            state_dir,
            &offer,
            response,
            wireguard_key,
            &mut membership,
        )?;

        require_configured_store_is_fabrics(&host, &membership)?;
        host.switch_to_fabric_store(&membership, setup, imported_count, OutdatedAgentPolicy::Reject)
    };

    let error = match enrol() {
        Ok(outcome) => {
            // Ignore a send error: the manager keeps the host even if this message is lost.
            let _ = channel.send(&JoinCommitDecision::Done);
            return Ok(outcome);
        }
        Err(error) => error,
    };

    if is_admitted {
        let remote_rollback = channel.send_and_receive(&JoinCommitDecision::Undo);
        return Err(host.roll_back_after_error(error, remote_rollback));
    }
    // Do not roll back if the manager's response was lost: it may have admitted this host's key, so
    // the next attempt needs the same key.
    if error.kind() == netpipe_base::ErrorKind::Unreachable {
        return Err(error.with_hint("run the same command again"));
    }
    let nothing_to_undo_remotely = Ok(());
    Err(host.roll_back_after_error(error, nothing_to_undo_remotely))
}

/// Writes the certificates, keys and credentials of an admitted host, and completes `membership`
/// with what the manager has assigned.
fn save_certs_and_keys_from_join_reply(
    state_dir: &Path,
    offer: &JoinOffer,
    response: JoinResponse,
    wireguard_key: Option<HexBytes32>,
    membership: &mut FabricMembership,
) -> Result<()> {
    FabricFileName::Ca.write(state_dir, &offer.ca)?;
    offer.ca_history.write(state_dir)?;
    FabricFileName::Certificate.write(state_dir, &response.certificate)?;
    if let Some(key) = wireguard_key {
        FabricFileName::WireguardKey.write(state_dir, key.to_string())?;
    }

    membership.etcd = response.etcd.map(|credentials| credentials.save(state_dir)).transpose()?;
    membership.number = response.number;
    Ok(())
}

/// Asks the token's and the known managers for the current fabric record, and saves it if it is
/// newer. Also renews the host's certificate if that is due. Fails if the token is for another
/// fabric.
fn update_managers_from_token(
    state_dir: &Path,
    membership: &FabricMembership,
    token: &JoinToken,
) -> Result<()> {
    if !membership_check::sync_ca_and_check_token_is_for_fabric(state_dir, token)? {
        return Err(Error::conflict("this host is in another fabric")
            .with_hint("leave that fabric first: netpipe fabric leave"));
    }

    // The token may list managers that this host does not know.
    let known_managers =
        membership.manager_addresses().into_iter().map(|ip| (ip, token.port).into());
    let managers: Vec<_> = token.manager_addresses().into_iter().chain(known_managers).collect();

    // Send a certificate renewal request, because its response has both a new certificate and the
    // current fabric record.
    let renew = || {
        protocol::call_managers_as_host::<CertRenewalResponse>(
            state_dir,
            &managers,
            &ControlRequest::Renew,
        )
    };
    // If the managers do not know this host, ask to be readmitted: their store may have been
    // restored from an older backup.
    let renewal = match renew() {
        Err(error) if error.kind() == netpipe_base::ErrorKind::NotFound => {
            crate::locate_store::request_readmission_after_restore(
                state_dir, membership, &managers,
            )
            .map_err(|_| error)?;
            renew()?
        }
        result => result?,
    };

    if pki::certificate_needs_renewal(FabricFileName::Certificate, state_dir, None) {
        FabricFileName::Certificate.write(state_dir, &renewal.certificate)?;
    }
    FabricMembership::update_membership_file(state_dir, |stored| {
        stored.adopt_newer_fabric_record(renewal.fabric);
    })?;
    Ok(())
}

/// Builds this host's membership from a manager's offer. The host's number is assigned later.
///
/// `connection_address` is this host's end of the connection to the manager.
fn build_membership_from_offer(
    host: &LockedLocalHost<'_>,
    offer: &JoinOffer,
    connection_address: IpAddr,
    underlay_options: UnderlayOptions,
) -> Result<FabricMembership> {
    let (local, mut address) =
        underlay_options.local_and_advertised_addresses(|| Ok(connection_address))?;
    if local.is_ipv6() != connection_address.is_ipv6() {
        return Err(Error::usage(format!(
            "the fabric uses addresses of the same IP version as {connection_address}"
        ))
        .with_hint("pass such an address to --advertise, or omit the option"));
    }

    // Without `--advertise`, the host counts as behind NAT if the manager sees an address other
    // than this host's source address. Only a WireGuard fabric supports such hosts.
    let behind_nat =
        underlay_options.advertise.is_none() && offer.observed_address != connection_address;
    if behind_nat && offer.fabric.transport != FabricTransport::Wireguard {
        return Err(behind_nat_error(connection_address, offer.observed_address));
    }
    if behind_nat {
        address = offer.observed_address;
    }

    require_configured_store_has_fabric(host, &offer.fabric)?;

    let mtu =
        underlay_options.mtu.map_or_else(|| underlay::probe_path_mtu(local, &offer.peers), Ok)?;
    Ok(FabricMembership {
        address,
        behind_nat,
        fixed: underlay_options.choose_fixed_underlay_settings(host, &offer.fabric, local)?,
        ..FabricMembership::new(offer.fabric.clone(), &host.standalone_ctx.host, local, mtu)
    })
}

fn behind_nat_error(source: IpAddr, observed: IpAddr) -> Error {
    Error::failed(format!(
        "this host is behind NAT: it has {source}, and the manager sees {observed}"
    ))
    .with_hint(format!(
        "if {observed} leads to this host alone, repeat the command with --advertise {observed}"
    ))
    .with_hint("otherwise, first run this on a manager: netpipe fabric init --transport wireguard")
}

/// Fails if the host is configured with a shared store that does not hold the `offered` fabric.
/// Unlike `require_configured_store_is_fabrics`, this works before the host has the fabric's files.
fn require_configured_store_has_fabric(
    host: &LockedLocalHost<'_>,
    offered: &fabric::FabricRecord,
) -> Result<()> {
    let Some(remote) = host.standalone_ctx.records.shared_store_config() else {
        return Ok(());
    };
    let stored = fabric::read_fabric_record(&*remote.connect(&host.standalone_ctx.host, None)?)?;
    if stored.is_none_or(|fabric| fabric.id != offered.id) {
        return Err(other_store_configured_error());
    }
    Ok(())
}

fn other_store_configured_error() -> Error {
    Error::conflict("this host is configured with a different shared store than the fabric's")
        .with_hint(
            "pass the fabric's own URLs to --kv, or leave that store: netpipe setup --kv embedded",
        )
}

/// Fails if the host's settings name a different store than the fabric's files, because the
/// settings would take precedence.
pub(super) fn require_configured_store_is_fabrics(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
) -> Result<()> {
    let fabric_store = match &membership.etcd {
        Some(etcd) => etcd.to_store_config_without_credentials()?,
        None => membership.shared_store_config(host.state_dir(), FabricFileName::Certificate)?,
    };
    let Some(configured) = host.standalone_ctx.records.shared_store_config() else {
        return Ok(());
    };
    if !membership.substitute_current_etcd_urls(configured.clone())?.is_same_store(&fabric_store) {
        return Err(other_store_configured_error());
    }
    Ok(())
}

/// Validates new options for a host that is already in the fabric. Rejects another host name, and
/// an address that another host has.
pub(super) fn reject_new_name_or_taken_address(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    underlay_options: UnderlayOptions,
) -> Result<()> {
    let name = host.options.host_name.as_ref();
    if name.is_some_and(|name| *name != membership.name) {
        return Err(Error::conflict(format!(
            "this host is in the fabric as `{}`",
            membership.name
        ))
        .with_hint("omit --host-name; for another name, first run: netpipe fabric leave"));
    }

    let Some(address) = underlay_options.advertise.filter(|address| *address != membership.address)
    else {
        return Ok(());
    };

    // Fall back to the last saved list of hosts, because the host may need its new address to reach
    // the store.
    let ctx = host.open_context(StoreAccessMode::Report)?;
    let read_saved_hosts = |_| mesh::read_saved_mesh(host.state_dir()).unwrap_or_default().hosts;
    let hosts = mesh::read_fabric_hosts(&ctx).unwrap_or_else(read_saved_hosts);
    // If this host is not in the list, its new VTEP cannot be built for the comparison.
    let Some((_, vtep)) = hosts.0.get(&membership.name) else {
        return Ok(());
    };

    let new_vtep = fabric::VtepRecord { address, behind_nat: false, ..vtep.clone() };
    crate::admission::reject_duplicate_host_address(&hosts, &membership.name, &new_vtep)
}

/// Handles a repeated `init` or `join`: applies the given options, and finishes an interrupted run.
pub(super) fn apply_options_and_finish_enrolment(
    host: &LockedLocalHost<'_>,
    membership: &FabricMembership,
    underlay_options: UnderlayOptions,
) -> Result<EnrolmentOutcome> {
    if let Err(other_store) = require_configured_store_is_fabrics(host, membership) {
        // The fabric's etcd may have moved to these URLs with its data.
        let adoption =
            etcd_credentials::adopt_command_line_etcd_credentials(host.state_dir(), host.options);
        let updated =
            FabricMembership::read(host.state_dir())?.ok_or_else(crate::not_in_fabric_error)?;
        if require_configured_store_is_fabrics(host, &updated).is_err() {
            return Err(match adoption {
                Ok(()) => other_store,
                Err(error) => other_store.with_hint(error.to_string()),
            });
        }
    }
    reject_new_name_or_taken_address(host, membership, underlay_options)?;

    let mut new_port = None;
    if underlay_options.port.is_some()
        && underlay_options.port != underlay::wireguard_port(membership)
    {
        let ctx = host.open_context(StoreAccessMode::Report)?;
        let requested = underlay_options.port;
        new_port = Some(underlay::choose_wireguard_port(&ctx, &membership.fabric, requested)?);
    }
    underlay_options.save_address_and_mtu_to_membership(host.state_dir(), membership)?;
    if let Some(port) = new_port {
        FabricMembership::update_membership_file(host.state_dir(), |stored| {
            stored.fixed.port = port;
        })?;
    }

    // An etcd that is only starting gets a second attempt, after the wait for the store.
    let adopt_credentials =
        || etcd_credentials::adopt_command_line_etcd_credentials(host.state_dir(), host.options);
    let early_adoption = adopt_credentials();

    let updated =
        FabricMembership::read(host.state_dir())?.ok_or_else(crate::not_in_fabric_error)?;
    let imported_count = 0;
    let outcome = host.switch_to_fabric_store(
        &updated,
        host.plan_netpipe_setup_command()?,
        imported_count,
        OutdatedAgentPolicy::Ignore,
    )?;
    if early_adoption.is_err() {
        adopt_credentials()?;
    }
    Ok(outcome)
}
