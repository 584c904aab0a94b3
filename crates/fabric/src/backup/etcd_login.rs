//! Chooses the URLs and credentials with which `netpipe fabric restore` enters an external etcd. They then
//! become the fabric's.

use std::path::Path;

use crate::admin::FabricAdminClient;
use crate::enrolment::LockedLocalHost;
use crate::etcd_credentials::{self, EtcdCredentials};
use netpipe_base::{Error, Result, command};
use netpipe_context::SharedStoreConfig;
use netpipe_context::records::membership::ExternalEtcdConfig;
use netpipe_registry::fabric::FabricRecord;
use netpipe_registry::service_announcement::SERVICES_KEY_PREFIX;
use netpipe_store::client_config::ClientTlsFiles;
use netpipe_store::etcd::is_permission_denied;
use netpipe_store::{Compare, Kv as _, Op, Txn};

/// Returns the first credentials that the etcd accepts, and leaves them in `staging_dir`.
pub fn choose_and_stage_credentials(
    host: &LockedLocalHost<'_>,
    backed_up: &EtcdCredentials,
    fabric: &FabricRecord,
    staging_dir: &Path,
) -> Result<EtcdCredentials> {
    let known = list_known_credentials(host, backed_up)?;
    let former_etcd = &known.first().unwrap_or(backed_up).etcd;

    let mut first_error = None;
    for credentials in list_etcd_credentials_to_try(host, &known, former_etcd)? {
        if let Err(error) = credentials.stage_credentials_and_read_fabric_record(staging_dir) {
            first_error.get_or_insert(error);
            continue;
        }
        for former in &known {
            former.require_old_etcd_down_if_replaced(&credentials.etcd, fabric, staging_dir)?;
        }
        return Ok(credentials);
    }

    let error = first_error.unwrap_or_else(|| Error::failed("the etcd refuses this host"));
    Err(error
        .with_hint(format!(
            "if the etcd has new credentials, add `{}` with --kv-user and --kv-password-file, or \
             with --kv-cacert, --kv-cert and --kv-key",
            format_kv_url_and_prefix_flags(former_etcd)
        ))
        .with_hint("if it has new URLs, pass those to --kv"))
}

/// Lists the host's and the backup's credentials, of which either may be the newer ones. A host of
/// the fabric knows the URLs better than the backup.
fn list_known_credentials(
    host: &LockedLocalHost<'_>,
    backed_up: &EtcdCredentials,
) -> Result<Vec<EtcdCredentials>> {
    let Some(etcd) = host.membership.as_ref().and_then(|membership| membership.etcd.as_ref())
    else {
        return Ok(vec![backed_up.clone()]);
    };
    let saved = EtcdCredentials::from_store_config(&etcd.store_config(host.state_dir())?)?;
    let mut known = vec![saved, backed_up.clone().with_urls_and_prefix_of(etcd)];
    known.dedup_by(|later, earlier| later.has_same_secrets(earlier));
    Ok(known)
}

/// Lists the credentials to try. Those that the command names are the only ones, so that a mistake
/// in them is reported.
fn list_etcd_credentials_to_try(
    host: &LockedLocalHost<'_>,
    known: &[EtcdCredentials],
    former_etcd: &ExternalEtcdConfig,
) -> Result<Vec<EtcdCredentials>> {
    let Some(mut configured) = host.standalone_ctx.records.shared_store_config().cloned() else {
        return Ok(known.to_vec());
    };
    if configured.prefix != former_etcd.prefix {
        return Err(Error::conflict(
            "this host is configured with a different key prefix than the fabric's",
        )
        .with_hint(format!("pass {}", command!("--kv-prefix", former_etcd.prefix))));
    }
    // Only the command itself changes the URLs of an etcd that the host knows.
    if host.options.remote.kv.is_empty() {
        if let Some(membership) = &host.membership {
            configured = membership.substitute_current_etcd_urls(configured)?;
        }
        let location = former_etcd.to_store_config_without_credentials()?;
        if !configured.is_same_store(&location) {
            return Err(Error::conflict(
                "this host is configured with a different shared store than the fabric's",
            )
            .with_hint(format!(
                "pass `{}`, or the etcd's new URLs",
                format_kv_url_and_prefix_flags(former_etcd)
            )));
        }
        configured.access.endpoints = location.access.endpoints;
    }

    let read_credentials = |config: &SharedStoreConfig| {
        let credentials = EtcdCredentials::from_store_config(config)?;
        Ok::<_, Error>(credentials.with_full_url_list_if_subset(former_etcd))
    };
    if etcd_credentials::command_line_specifies_credentials(host.options) {
        return Ok(vec![read_credentials(&configured)?]);
    }

    let mut anonymous = configured.clone();
    anonymous.access.tls = ClientTlsFiles::default();
    anonymous.access.user = None;
    let anonymous = read_credentials(&anonymous)?;

    let mut candidates = Vec::new();
    // The files that the settings name may have been lost with the former etcd.
    if configured.has_credentials() {
        candidates.extend(read_credentials(&configured).ok());
    }
    for credentials in known {
        if !credentials.would_successor_etcd_drop_tls(&anonymous.etcd) {
            candidates.push(credentials.clone().with_urls_and_prefix_of(&anonymous.etcd));
        }
    }
    if !configured.has_credentials() {
        candidates.push(anonymous);
    }
    candidates.dedup();
    Ok(candidates)
}

/// Returns whether the etcd's user may write the announcements of `netpipe service`. etcd checks the
/// rights of a transaction even if its comparison fails, as this one always does.
pub fn may_etcd_user_write_service_keys(admin: &FabricAdminClient) -> Result<bool> {
    let key = SERVICES_KEY_PREFIX.as_bytes();
    let impossible_revision = -1;
    let never = Txn::when([Compare::mod_revision_equals(key, impossible_revision)]);
    let response = admin.kv.txn(&never.then([Op::put(key, Vec::new())]));
    match response.map_err(Error::from) {
        Err(error) if is_permission_denied(&error) => Ok(false),
        result => result.map(|_| true),
    }
}

fn format_kv_url_and_prefix_flags(etcd: &ExternalEtcdConfig) -> String {
    if etcd.prefix.is_empty() {
        command!("--kv", etcd.urls).into()
    } else {
        command!("--kv", etcd.urls, "--kv-prefix", etcd.prefix).into()
    }
}
