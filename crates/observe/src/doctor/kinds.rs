//! Probes the kernel for link kinds, for the queueing disciplines of traffic shaping, and for what tenants and NAT
//! need. Each probe runs in a temporary network namespace.

use super::used::Used;
use crate::finding::{Code, Finding};
use netpipe_sys::firewall::Part;
use netpipe_sys::netlink::KernelError;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::probe::{Discipline, Feature, Scratch};
use netpipe_sys::{module, module_block};

/// Returns one check for each kind, probed in a temporary network namespace.
pub fn examine(used: &Used) -> Vec<Finding> {
    match netns::create().and_then(Scratch::open) {
        Ok(mut scratch) => {
            let links = Feature::ALL.map(|one| check(one, &mut scratch).if_used(used.link(one)));
            let shaping = Discipline::ALL
                .map(|one| check_shaping(one, &mut scratch).if_used(used.discipline(one)));
            links.into_iter().chain(shaping).collect()
        }
        Err(error) => {
            let failed = Code::HostUnusable.of_error("scratch namespace", &error);
            let links = Feature::ALL.map(label).into_iter();
            let untried = links
                .chain(Discipline::ALL.map(shaping))
                .map(|label| Finding::info(label, "not tried"));
            std::iter::once(failed).chain(untried).collect()
        }
    }
}

fn label(feature: Feature) -> String {
    format!("link {}", feature.name())
}

fn shaping(discipline: Discipline) -> String {
    format!("shape {}", discipline.kind())
}

fn check_shaping(discipline: Discipline, scratch: &mut Scratch) -> Finding {
    let (module, _) = discipline.module();
    if module::loadable_by_name(module) {
        return not_tried(Code::HostSetup, shaping(discipline), module, false);
    }
    match scratch.attempt_discipline(discipline) {
        Ok(()) => Finding::ok(shaping(discipline), "the kernel has it"),
        Err(error) => no_shaping(discipline, &error),
    }
}

fn no_shaping(discipline: Discipline, error: &KernelError) -> Finding {
    let label = shaping(discipline);
    if error.errno != libc::ENOENT {
        let detail = format!("the kernel refuses to use one: {error}");
        return Code::HostSetup.about(label, detail);
    }
    let (module, option) = discipline.module();
    let without = match discipline {
        Discipline::Tbf => "rates",
        Discipline::Netem => "delay, loss and the like",
    };
    let detail = format!(
        "kernel has no {} support: `netpipe shape` without {without}",
        discipline.kind()
    );
    Code::HostSetup.about(label, detail).fix(format!(
        "modprobe {module}, or use a kernel built with {option}"
    ))
}

fn check(feature: Feature, scratch: &mut Scratch) -> Finding {
    // A probe would load the module, and some modules then create links on the host (ip_gre: gre0,
    // gretap0, erspan0).
    if let Some(module) = module::loadable(feature.kind()) {
        return not_tried(without(feature), label(feature), &module, true);
    }
    match scratch.attempt(feature) {
        Ok(()) => Finding::ok(label(feature), "the kernel has it"),
        Err(error) => refused(feature, &error),
    }
}

/// The check of a module that the kernel has, and has not loaded.
fn not_tried(code: Code, label: String, module: &str, by_alias: bool) -> Finding {
    blocked(code, &label, module, by_alias).unwrap_or_else(|| {
        let detail = format!("not tried: the kernel loads module {module} when it is needed");
        Finding::info(label, detail)
    })
}

fn blocked(code: Code, label: &str, module: &str, by_alias: bool) -> Option<Finding> {
    let cause = module_block::cause(module, by_alias)?;
    let detail = format!("module {module} is blocked by {cause}");
    let fix = format!("lift that block, or load module {module} at boot before it applies");
    Some(code.about(label, detail).fix(fix))
}

/// How bad it is to lack a kind.
fn without(feature: Feature) -> Code {
    match feature {
        Feature::Veth | Feature::Bridge => Code::HostUnusable,
        _ => Code::HostSetup,
    }
}

fn refused(feature: Feature, error: &KernelError) -> Finding {
    let code = without(feature);
    if error.errno != libc::EOPNOTSUPP {
        let detail = format!("the kernel refuses to create one: {error}");
        return code.about(label(feature), detail);
    }
    let (module, option) = feature.module();
    let detail = format!("kernel has no {} support", feature.name());
    let fix = match feature {
        // The bridge module is loaded, but was built without VLAN filtering.
        Feature::VlanFiltering => format!("use a kernel built with {option}"),
        _ => format!("modprobe {module}, or use a kernel built with {option}"),
    };
    code.about(label(feature), detail).fix(fix)
}

const TENANTS: &str = "tenants";

#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn tenants() -> Finding {
    // A probe would load them.
    let is_loadable = |part: &Part| module::loadable_by_name(part.module().0);
    let (later, now): (Vec<_>, Vec<_>) = Part::ALL.into_iter().partition(is_loadable);
    if let Some(check) = later
        .iter()
        .find_map(|part| blocked(Code::HostSetup, TENANTS, part.module().0, true))
    {
        return check;
    }
    let first_refused = || {
        let mut parts = now.iter().filter(|_| !later.contains(&Part::Tables));
        parts.find_map(|part| Some((*part, part.attempt().err()?)))
    };
    let scratch = netns::create().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    match scratch.and_then(|scratch| scratch.run(first_refused)) {
        // The check of the scratch namespace says why.
        Err(_) => Finding::info(TENANTS, "not tried"),
        Ok(Some((part, error))) => refused_part(part, &error),
        Ok(None) if later.is_empty() => Finding::ok(
            TENANTS,
            "the kernel has nftables with connection tracking and NAT",
        ),
        Ok(None) => {
            let modules: Vec<_> = later.iter().map(|part| part.module().0).collect();
            let detail = format!(
                "the kernel loads these modules when they are needed: {}",
                modules.join(", ")
            );
            Finding::info(TENANTS, detail)
        }
    }
}

/// The parts of nftables that the kernel refuses, and without which tenants are guarded less well.
#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn guards() -> Vec<Finding> {
    // A probe would load it.
    let is_loadable = |part: Part| module::loadable_by_name(part.module().0);
    let refused = |(part, loss): (Part, &str)| {
        let error = (!is_loadable(part)).then(|| part.attempt().err())??;
        let detail = format!("{loss}: the kernel refuses a rule: {error}");
        let fix = match error.errno {
            libc::EPERM => "run netpipe outside a user namespace".to_owned(),
            _ => format!("use a kernel built with {}", part.module().1),
        };
        Some(Code::HostSetup.about("guards", detail).fix(fix))
    };
    let all = || {
        let has_tables = !is_loadable(Part::Tables) && Part::Tables.attempt().is_ok();
        let parts = Part::OPTIONAL.into_iter().filter(|_| has_tables);
        parts.filter_map(refused).collect()
    };
    let scratch = netns::create().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    scratch.and_then(|it| it.run(all)).unwrap_or_default()
}

fn refused_part(part: Part, error: &KernelError) -> Finding {
    let (module, option) = part.module();
    let detail =
        format!("no networks with --tenant or --nat: the kernel refuses {module}: {error}");
    let check = Code::HostSetup.about(TENANTS, detail);
    match error.errno {
        libc::EPERM => check,
        _ => check.fix(format!(
            "modprobe {module}, or use a kernel built with {option}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::{no_shaping, refused};
    use crate::finding::Status;
    use netpipe_sys::netlink::KernelError;
    use netpipe_sys::probe::{Discipline, Feature};

    fn error(errno: i32) -> KernelError {
        KernelError { errno, text: None }
    }

    #[test]
    fn a_missing_kind_names_its_module() {
        let check = refused(Feature::Vlan, &error(libc::EOPNOTSUPP));
        assert_eq!(check.detail, "kernel has no 802.1Q support");
        assert!(check.fix.unwrap().starts_with("modprobe 8021q"));
        assert_eq!(check.status, Status::Warn);
    }

    #[test]
    fn a_missing_discipline_names_its_module() {
        let check = no_shaping(Discipline::Netem, &error(libc::ENOENT));
        assert!(check.detail.starts_with("kernel has no netem support"));
        assert!(check.fix.unwrap().starts_with("modprobe sch_netem"));
        assert_eq!(no_shaping(Discipline::Tbf, &error(libc::EPERM)).fix, None);
    }

    #[test]
    fn without_veth_or_bridge_nothing_works() {
        for feature in Feature::ALL {
            let bad = refused(feature, &error(libc::EOPNOTSUPP)).status == Status::Bad;
            assert_eq!(bad, ["veth", "bridge"].contains(&feature.name()));
        }
    }

    #[test]
    fn another_refusal_is_not_a_missing_module() {
        let check = refused(Feature::Gre, &error(libc::EPERM));
        assert!(
            check.detail.contains("Operation not permitted"),
            "{check:?}"
        );
        assert_eq!(check.fix, None);
    }
}
