//! The checks of `netpipe doctor`, which cover what netpipe depends on, and suggest fixes.
//!
//! The checks test the kernel instead of guessing from its version, and change nothing on the host.
//! Findings about features that the host does not use are shown only with `--all`.

mod kernel_features;
mod settings;
mod used_features;

use std::panic::resume_unwind;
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
    options: &HostGlobalOptions,
    root: &Path,
    interrupt: Interrupt,
) -> Result<Vec<Finding>> {
    let file = options.read_settings_file()?;
    let paths = SetupPaths::under_root(root);
    let settings = options.with_defaults_from(&file.options).to_settings_with_fabric()?;
    let ctx = &settings.build_context(StoreAccessMode::Read, interrupt)?;

    let store_finding = store::check_store_can_be_read(ctx).with_shown_even_if_ok();
    let used_features = if store_finding.status == FindingStatus::Ok {
        UsedKernelFeatures::read(ctx).unwrap_or_default()
    } else {
        UsedKernelFeatures::default()
    };

    // The probes mostly wait for the kernel, so they run beside the report of `netpipe status`.
    let mut report_ctx = settings.build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
    let (probe_findings, health) = std::thread::scope(|scope| {
        let probes = scope.spawn(|| probe_kernel_features(&used_features));
        let health =
            HealthReport::run_checks_until_fabric_settles(options, &mut report_ctx, &paths);
        let probe_findings = probes.join().unwrap_or_else(|panic| resume_unwind(panic));
        (probe_findings, health)
    });

    let mut findings = host_kernel::check_process_capabilities();
    findings.extend(probe_findings);
    findings.extend(host_kernel::check_netns_cookie_support_and_mount());
    findings.extend(settings::setting_and_permission_findings(ctx, options, &file, &paths));
    findings.extend(host_kernel::forward_policy_info_findings());

    let mut health_findings = health?.root_causes();
    health_findings
        .retain(|finding| store_finding.code.is_none() || finding.code != store_finding.code);
    findings.push(store_finding);

    // Hide warnings about risks on other hosts: `doctor` shows them when it runs there. A missing
    // backup is shown everywhere, because any host may need the backup.
    let is_remote = |finding: &Finding| {
        finding.host.as_ref().is_some_and(|host| *host != ctx.host)
            && finding.code != Some(FindingCode::BackupMissing)
    };
    for mut finding in health_findings {
        if finding.is_risk && is_remote(&finding) {
            finding.matters = false;
        }
        finding.detail = finding.detail_prefixed_with_remote_host(&ctx.host);
        findings.push(finding);
    }
    Ok(findings)
}

fn probe_kernel_features(used_features: &UsedKernelFeatures) -> Vec<Finding> {
    let mut findings = kernel_features::probe_links_and_qdiscs(used_features);
    findings.push(kernel_features::probe_required_nftables());
    let optional_checks = kernel_features::probe_optional_nftables().into_iter();
    findings.extend(
        optional_checks
            .map(|check| check.with_hidden_unless_feature_used(used_features.has_tenants)),
    );
    findings
}
