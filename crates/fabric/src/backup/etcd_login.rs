//! Chooses the credentials with which `netpipe fabric restore` enters an external etcd. They then
//! become the fabric's.

use std::path::Path;

use crate::admin::FabricAdminClient;
use crate::enrolment::LockedLocalHost;
use crate::etcd_credentials::{self, EtcdCredentials};
use netpipe_base::{Error, Result, command};
use netpipe_context::records::membership::{ExternalEtcdConfig, FabricFileName};
use netpipe_registry::service_announcement::SERVICES_KEY_PREFIX;
use netpipe_store::etcd::is_permission_denied;
use netpipe_store::{Compare, Kv as _, Op, Txn};

/// Returns the first credentials that the etcd accepts, and leaves them in `staging_dir`.
pub fn choose_and_stage_credentials(
    host: &LockedLocalHost<'_>,
    backed_up: &EtcdCredentials,
    staging_dir: &Path,
) -> Result<EtcdCredentials> {
    let mut first_error = None;
    for credentials in list_candidates(host, backed_up)? {
        match credentials.stage_and_read_fabric(staging_dir) {
            Ok(_) => return Ok(credentials),
            Err(error) => first_error.get_or_insert(error),
        };
    }

    let error = first_error.unwrap_or_else(|| Error::failed("the etcd refuses this host"));
    Err(error.with_hint(format!(
        "if the etcd has new credentials, add `{}` with --kv-user and --kv-password-file, or with \
         --kv-cacert, --kv-cert and --kv-key",
        format_location_options(&backed_up.etcd)
    )))
}

/// Lists the credentials to try. Those that the command names are the only ones, so that a mistake
/// in them is reported. Otherwise either the host's or the backup's may be the newer ones.
fn list_candidates(
    host: &LockedLocalHost<'_>,
    backed_up: &EtcdCredentials,
) -> Result<Vec<EtcdCredentials>> {
    let state_dir = host.state_dir();
    let fabric_etcd = host
        .membership
        .as_ref()
        .and_then(|membership| membership.etcd.as_ref());
    let fabric_etcd = fabric_etcd.unwrap_or(&backed_up.etcd);
    let mut candidates = Vec::new();

    if let Some(configured) = host.standalone_ctx.records.shared_store_config() {
        if !configured.is_same_store(&fabric_etcd.to_location()?) {
            return Err(Error::conflict(
                "this host is configured with a different shared store than the fabric's",
            )
            .with_hint(format!(
                "the etcd must keep a URL and the prefix: pass `{}`",
                format_location_options(fabric_etcd)
            )));
        }

        let credentials = EtcdCredentials::from_store_config(configured)
            .map(|credentials| credentials.with_location_of(fabric_etcd));
        if etcd_credentials::names_credentials(host.options) {
            return Ok(vec![credentials?]);
        }
        // The files that the settings name may have been lost with the former etcd.
        if configured.has_credentials() {
            candidates.extend(credentials.ok());
        }
    }

    if let Some(membership) = &host.membership {
        let saved = membership.shared_store_config(state_dir, FabricFileName::Certificate)?;
        candidates.push(EtcdCredentials::from_store_config(&saved)?);
    }
    candidates.push(backed_up.clone());
    candidates.dedup();
    Ok(candidates)
}

/// Returns whether the etcd's user may write the announcements of `netpipe service`. etcd checks the
/// rights of a transaction even if its comparison fails, as this one always does.
pub fn may_write_announcements(admin: &FabricAdminClient) -> Result<bool> {
    let key = SERVICES_KEY_PREFIX.as_bytes();
    let impossible_revision = -1;
    let never = Txn::when([Compare::mod_revision_equals(key, impossible_revision)]);
    let response = admin.kv.txn(&never.then([Op::put(key, Vec::new())]));
    match response.map_err(Error::from) {
        Err(error) if is_permission_denied(&error) => Ok(false),
        result => result.map(|_| true),
    }
}

fn format_location_options(etcd: &ExternalEtcdConfig) -> String {
    if etcd.prefix.is_empty() {
        command!("--kv", etcd.urls).into()
    } else {
        command!("--kv", etcd.urls, "--kv-prefix", etcd.prefix).into()
    }
}
