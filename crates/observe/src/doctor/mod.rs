//! Checks everything on which netpipe depends, and suggests fixes. It tests the kernel instead of
//! guessing, and changes nothing on the host.

mod kernel_features;
mod settings;
mod used_features;

use std::path::Path;

use crate::finding::{Finding, FindingCode, FindingStatus};
use crate::health::{HealthReport, host_kernel, store};
use netpipe_base::Result;
use netpipe_context::{HostGlobalOptions, StoreAccessMode};
use netpipe_host::setup::SetupPaths;
use netpipe_sys::signal::Interrupt;
use used_features::UsedKernelFeatures;

/// Runs all checks, in the order in which problems should be fixed. The files of `netpipe setup`
/// are looked up below `root`.
pub fn run_all_checks(
    given: &HostGlobalOptions,
    root: &Path,
    interrupt: Interrupt,
) -> Result<Vec<Finding>> {
    let file = given.read_settings_file()?;
    let places = SetupPaths::under_root(root);
    let settings = given
        .with_defaults_from(&file.options)
        .to_settings_with_fabric()?;
    let ctx = &settings.build_context(StoreAccessMode::Read, interrupt)?;
    let store = store::check_readable(ctx).always_shown();
    let used = (store.status == FindingStatus::Ok).then(|| UsedKernelFeatures::read(ctx).ok());
    let used = used.flatten().unwrap_or_default();
    let mut all = host_kernel::check_process_capabilities();
    all.extend(kernel_features::probe_links_and_qdiscs(&used));
    all.push(kernel_features::probe_required_nftables());
    let guards = kernel_features::probe_optional_nftables().into_iter();
    all.extend(guards.map(|check| check.hidden_unless_used(used.has_tenants)));
    all.extend(host_kernel::check_netns_cookie_and_mount());
    all.extend(settings::setting_and_permission_findings(
        ctx, given, &file, &places,
    ));
    all.extend(host_kernel::forward_policy_info_findings());
    let mut reporting = settings.build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
    let mut health =
        HealthReport::collect_when_settled(given, &mut reporting, &places)?.root_causes();
    health.retain(|it| store.code.is_none() || it.code != store.code);
    all.push(store);
    // The risks of another host are for `doctor` there, but any host may need the backup.
    let is_far = |it: &Finding| {
        it.host.as_ref().is_some_and(|host| *host != ctx.host)
            && it.code != Some(FindingCode::BackupMissing)
    };
    all.extend(health.into_iter().map(|it| Finding {
        matters: it.matters && !(it.is_risk && is_far(&it)),
        detail: it.detail_with_remote_host(&ctx.host),
        ..it
    }));
    Ok(all)
}
