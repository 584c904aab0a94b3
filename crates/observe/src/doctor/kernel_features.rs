//! Finds out for `netpipe doctor` which link kinds, queueing disciplines and nftables features the
//! kernel supports.
//!
//! Each probe tries its feature in a temporary network namespace. `doctor` must not change the
//! host, so a feature whose module is not loaded is not tried: the check only looks for
//! configuration that would block the module.

use super::used_features::UsedKernelFeatures;
use crate::finding::{Finding, FindingCode};
use netpipe_base::command;
use netpipe_sys::feature_probe::{KernelLinkFeature, QdiscKind, ScratchNetns};
use netpipe_sys::firewall::NftFeature;
use netpipe_sys::netlink::KernelError;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::{kernel_module, module_blacklist};

pub fn probe_links_and_qdiscs(used_features: &UsedKernelFeatures) -> Vec<Finding> {
    let mut scratch = match netns::create_unnamed().and_then(ScratchNetns::open) {
        Ok(scratch) => scratch,
        Err(error) => {
            let mut findings =
                vec![FindingCode::HostUnusable.finding_from_error("scratch namespace", &error)];
            let links = KernelLinkFeature::ALL.map(format_link_kind_check_name);
            let qdiscs = QdiscKind::ALL.map(qdisc_check_label);
            for label in links.into_iter().chain(qdiscs) {
                findings.push(Finding::info(label, "not tried"));
            }
            return findings;
        }
    };

    let mut findings = Vec::new();
    for feature in KernelLinkFeature::ALL {
        let finding = probe_link_kind(feature, &mut scratch);
        findings
            .push(finding.with_hidden_unless_feature_used(used_features.uses_link_kind(feature)));
    }
    for discipline in QdiscKind::ALL {
        let finding = probe_qdisc(discipline, &mut scratch);
        findings
            .push(finding.with_hidden_unless_feature_used(used_features.uses_qdisc(discipline)));
    }
    findings
}

fn format_link_kind_check_name(feature: KernelLinkFeature) -> String {
    format!("link {}", feature.name())
}

fn qdisc_check_label(discipline: QdiscKind) -> String {
    format!("shape {}", discipline.tc_name())
}

fn probe_qdisc(discipline: QdiscKind, scratch: &mut ScratchNetns) -> Finding {
    let (module, _) = discipline.module_and_kconfig();
    if kernel_module::is_installed_but_unloaded(module) {
        return unloaded_module_finding(
            FindingCode::HostSetup,
            qdisc_check_label(discipline),
            module,
            false,
        );
    }

    match scratch.try_add_test_qdisc(discipline) {
        Ok(()) => Finding::ok(qdisc_check_label(discipline), "supported by the kernel"),
        Err(error) => qdisc_error_finding(discipline, &error),
    }
}

fn qdisc_error_finding(discipline: QdiscKind, error: &KernelError) -> Finding {
    let label = qdisc_check_label(discipline);
    // The kernel answers `ENOENT` for a queueing discipline that it does not know. Any other error
    // is not about a missing module.
    if error.errno != libc::ENOENT {
        let detail = format!("the kernel refuses to use one: {error}");
        return FindingCode::HostSetup.finding(label, detail);
    }

    let (module, option) = discipline.module_and_kconfig();
    let missing_options = match discipline {
        QdiscKind::Tbf => "rates",
        QdiscKind::Netem => "delay, loss and the like",
    };
    let detail = format!(
        "kernel has no {} support: `netpipe shape` without {missing_options}",
        discipline.tc_name()
    );
    FindingCode::HostSetup
        .finding(label, detail)
        .with_fix(format!("{}, or use a kernel built with {option}", command!("modprobe", module)))
}

fn probe_link_kind(feature: KernelLinkFeature, scratch: &mut ScratchNetns) -> Finding {
    // Skip the probe if the link kind's module is not loaded. The probe would load it, and some
    // modules then create links on the host (ip_gre creates gre0, gretap0 and erspan0).
    if let Some(module) = kernel_module::find_unloaded_for_link_kind(feature.link_kind()) {
        return unloaded_module_finding(
            finding_code_for_missing_link_kind(feature),
            format_link_kind_check_name(feature),
            &module,
            true,
        );
    }

    match scratch.try_create_test_link(feature) {
        Ok(()) => Finding::ok(format_link_kind_check_name(feature), "supported by the kernel"),
        Err(error) => link_error_finding(feature, &error),
    }
}

fn unloaded_module_finding(
    code: FindingCode,
    label: String,
    module: &str,
    by_alias: bool,
) -> Finding {
    blocked_module_finding(code, &label, module, by_alias).unwrap_or_else(|| {
        let detail = format!("not tried: the kernel loads module {module} when it is needed");
        Finding::info(label, detail)
    })
}

/// Returns a finding if the host's configuration prevents `module` from loading. `by_alias` says
/// whether the kernel requests the module through an alias; a `blacklist` line blocks only such
/// requests.
fn blocked_module_finding(
    code: FindingCode,
    label: &str,
    module: &str,
    by_alias: bool,
) -> Option<Finding> {
    let cause = module_blacklist::find_blocking_sysctl_cmdline_or_conf(module, by_alias)?;
    let detail = format!("module {module} is blocked by {cause}");
    let fix = format!("lift that block, or load module {module} at boot before it applies");
    Some(code.finding(label, detail).with_fix(fix))
}

fn finding_code_for_missing_link_kind(feature: KernelLinkFeature) -> FindingCode {
    match feature {
        KernelLinkFeature::Veth | KernelLinkFeature::Bridge => FindingCode::HostUnusable,
        _ => FindingCode::HostSetup,
    }
}

fn link_error_finding(feature: KernelLinkFeature, error: &KernelError) -> Finding {
    let code = finding_code_for_missing_link_kind(feature);
    // The kernel answers `EOPNOTSUPP` for a link kind that it does not know. Any other error is not
    // about a missing module.
    if error.errno != libc::EOPNOTSUPP {
        let detail = format!("the kernel refuses to create one: {error}");
        return code.finding(format_link_kind_check_name(feature), detail);
    }

    let (module, option) = feature.module_and_kconfig();
    let detail = format!("kernel has no {} support", feature.name());
    let fix = match feature {
        // The bridge module is loaded, but was built without VLAN filtering.
        KernelLinkFeature::VlanFiltering => format!("use a kernel built with {option}"),
        _ => format!("{}, or use a kernel built with {option}", command!("modprobe", module)),
    };
    code.finding(format_link_kind_check_name(feature), detail).with_fix(fix)
}

const TENANTS_CHECK_LABEL: &str = "tenants";

fn kernel_module_of_nft_feature(feature: NftFeature) -> &'static str {
    let (module, _) = feature.module_and_kconfig();
    module
}

/// Returns whether a feature's module is installed but not loaded. Such a feature is not probed,
/// because the probe would load the module.
fn is_nft_module_installed_but_unloaded(feature: NftFeature) -> bool {
    kernel_module::is_installed_but_unloaded(kernel_module_of_nft_feature(feature))
}

#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn probe_required_nftables() -> Finding {
    let (unloaded, loaded): (Vec<_>, Vec<_>) = NftFeature::REQUIRED
        .into_iter()
        .partition(|feature| is_nft_module_installed_but_unloaded(*feature));
    for feature in &unloaded {
        let module = kernel_module_of_nft_feature(*feature);
        if let Some(finding) =
            blocked_module_finding(FindingCode::HostSetup, TENANTS_CHECK_LABEL, module, true)
        {
            return finding;
        }
    }

    // Try the features whose modules are loaded. None can be tried without nftables itself.
    let find_rejected_feature = || {
        if unloaded.contains(&NftFeature::Tables) {
            return None;
        }
        loaded.iter().find_map(|feature| Some((*feature, feature.create_test_table().err()?)))
    };
    let scratch =
        netns::create_unnamed().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    match scratch.and_then(|scratch| scratch.run_inside(find_rejected_feature)) {
        // The temporary namespace is unusable. A separate finding, "scratch namespace", already
        // reports that error.
        Err(_) => Finding::info(TENANTS_CHECK_LABEL, "not tried"),
        Ok(Some((feature, error))) => nftables_error_finding(feature, &error),
        Ok(None) if unloaded.is_empty() => Finding::ok(
            TENANTS_CHECK_LABEL,
            "the kernel has nftables with connection tracking and NAT",
        ),
        Ok(None) => {
            let modules: Vec<_> = unloaded.into_iter().map(kernel_module_of_nft_feature).collect();
            let detail = format!(
                "the kernel loads these modules when they are needed: {}",
                modules.join(", ")
            );
            Finding::info(TENANTS_CHECK_LABEL, detail)
        }
    }
}

/// Returns a finding for each optional nftables feature that the kernel rejects. Without these
/// features, tenants are less well protected.
#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn probe_optional_nftables() -> Vec<Finding> {
    let probe_feature = |(feature, loss): (NftFeature, &str)| {
        if is_nft_module_installed_but_unloaded(feature) {
            return None;
        }
        let error = feature.create_test_table().err()?;
        let detail = format!("{loss}: the kernel refuses a rule: {error}");
        let (_, kconfig_option) = feature.module_and_kconfig();
        let fix = match error.errno {
            libc::EPERM => "run netpipe outside a user namespace".to_owned(),
            _ => format!("use a kernel built with {kconfig_option}"),
        };
        Some(FindingCode::HostSetup.finding("guards", detail).with_fix(fix))
    };

    let probe_all = || {
        // If nftables itself is unavailable, every optional feature would fail for that one reason,
        // which `probe_required_nftables` covers.
        let has_tables = !is_nft_module_installed_but_unloaded(NftFeature::Tables)
            && NftFeature::Tables.create_test_table().is_ok();
        if !has_tables {
            return Vec::new();
        }
        NftFeature::OPTIONAL.into_iter().filter_map(probe_feature).collect()
    };

    let scratch =
        netns::create_unnamed().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    scratch.and_then(|scratch| scratch.run_inside(probe_all)).unwrap_or_default()
}

fn nftables_error_finding(feature: NftFeature, error: &KernelError) -> Finding {
    let (module, option) = feature.module_and_kconfig();
    let detail =
        format!("no networks with --tenant or --nat: the kernel refuses {module}: {error}");
    let finding = FindingCode::HostSetup.finding(TENANTS_CHECK_LABEL, detail);
    match error.errno {
        libc::EPERM => finding,
        _ => finding.with_fix(format!(
            "{}, or use a kernel built with {option}",
            command!("modprobe", module)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::{link_error_finding, qdisc_error_finding};
    use crate::finding::FindingStatus;
    use netpipe_sys::feature_probe::{KernelLinkFeature, QdiscKind};
    use netpipe_sys::netlink::KernelError;

    fn kernel_error(errno: i32) -> KernelError {
        KernelError { errno, text: None }
    }

    #[test]
    fn a_missing_kind_names_its_module() {
        let finding = link_error_finding(KernelLinkFeature::Vlan, &kernel_error(libc::EOPNOTSUPP));
        assert_eq!(finding.detail, "kernel has no 802.1Q support");
        assert!(finding.fix.unwrap().starts_with("modprobe 8021q"));
        assert_eq!(finding.status, FindingStatus::Warn);
    }

    #[test]
    fn a_missing_discipline_names_its_module() {
        let finding = qdisc_error_finding(QdiscKind::Netem, &kernel_error(libc::ENOENT));
        assert!(finding.detail.starts_with("kernel has no netem support"));
        assert!(finding.fix.unwrap().starts_with("modprobe sch_netem"));
        assert_eq!(qdisc_error_finding(QdiscKind::Tbf, &kernel_error(libc::EPERM)).fix, None);
    }

    #[test]
    fn without_veth_or_bridge_nothing_works() {
        for feature in KernelLinkFeature::ALL {
            let bad = link_error_finding(feature, &kernel_error(libc::EOPNOTSUPP)).status
                == FindingStatus::Bad;
            assert_eq!(bad, ["veth", "bridge"].contains(&feature.name()));
        }
    }

    #[test]
    fn another_refusal_is_not_a_missing_module() {
        let finding = link_error_finding(KernelLinkFeature::Gre, &kernel_error(libc::EPERM));
        assert!(finding.detail.contains("Operation not permitted"), "{finding:?}");
        assert_eq!(finding.fix, None);
    }
}
