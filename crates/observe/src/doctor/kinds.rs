//! Probes the kernel for link kinds, for the queueing disciplines of traffic shaping, and for what tenants and NAT
//! need. Each probe runs in a temporary network namespace.

use super::used::Used;
use super::{Check, Status};
use netpipe_sys::firewall::Part;
use netpipe_sys::netlink::KernelError;
use netpipe_sys::netns::{self, Netns};
use netpipe_sys::probe::{Discipline, Feature, Scratch};
use netpipe_sys::{module, module_block};

/// Returns one check for each kind, probed in a temporary network namespace.
pub fn examine(used: &Used) -> Vec<Check> {
    match netns::create().and_then(Scratch::open) {
        Ok(mut scratch) => {
            let links = Feature::ALL.map(|one| check(one, &mut scratch).if_used(used.link(one)));
            let shaping = Discipline::ALL
                .map(|one| check_shaping(one, &mut scratch).if_used(used.discipline(one)));
            links.into_iter().chain(shaping).collect()
        }
        Err(error) => {
            let failed = Check::of_error("scratch namespace", Status::Bad, &error);
            let links = Feature::ALL.map(label).into_iter();
            let untried = links
                .chain(Discipline::ALL.map(shaping))
                .map(|label| Check::info(label, "not tried"));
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

fn check_shaping(discipline: Discipline, scratch: &mut Scratch) -> Check {
    let (module, _) = discipline.module();
    if module::loadable_by_name(module) {
        return not_tried(shaping(discipline), module, false);
    }
    match scratch.attempt_discipline(discipline) {
        Ok(()) => Check::ok(shaping(discipline), "the kernel has it"),
        Err(error) => no_shaping(discipline, &error),
    }
}

fn no_shaping(discipline: Discipline, error: &KernelError) -> Check {
    let label = shaping(discipline);
    if error.errno != libc::ENOENT {
        let detail = format!("the kernel refuses to use one: {error}");
        return Check::warn(label, detail);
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
    Check::warn(label, detail).fix(format!(
        "modprobe {module}, or use a kernel built with {option}"
    ))
}

fn check(feature: Feature, scratch: &mut Scratch) -> Check {
    // A probe would load the module, and some modules then create links on the host (ip_gre: gre0,
    // gretap0, erspan0).
    if let Some(module) = module::loadable(feature.kind()) {
        let mut check = not_tried(label(feature), &module, true);
        if check.status == Status::Warn {
            check.status = without(feature);
        }
        return check;
    }
    match scratch.attempt(feature) {
        Ok(()) => Check::ok(label(feature), "the kernel has it"),
        Err(error) => refused(feature, &error),
    }
}

/// The check of a module that the kernel has, and has not loaded.
fn not_tried(label: String, module: &str, by_alias: bool) -> Check {
    blocked(&label, module, by_alias).unwrap_or_else(|| {
        let detail = format!("not tried: the kernel loads module {module} when it is needed");
        Check::info(label, detail)
    })
}

fn blocked(label: &str, module: &str, by_alias: bool) -> Option<Check> {
    let cause = module_block::cause(module, by_alias)?;
    let detail = format!("module {module} is blocked by {cause}");
    let fix = format!("lift that block, or load module {module} at boot before it applies");
    Some(Check::warn(label, detail).fix(fix))
}

/// How bad it is to lack a kind.
fn without(feature: Feature) -> Status {
    match feature {
        Feature::Veth | Feature::Bridge => Status::Bad,
        _ => Status::Warn,
    }
}

fn refused(feature: Feature, error: &KernelError) -> Check {
    let status = without(feature);
    if error.errno != libc::EOPNOTSUPP {
        let detail = format!("the kernel refuses to create one: {error}");
        return Check::new(label(feature), status, detail);
    }
    let (module, option) = feature.module();
    let detail = format!("kernel has no {} support", feature.name());
    let fix = match feature {
        // The bridge module is loaded, but was built without VLAN filtering.
        Feature::VlanFiltering => format!("use a kernel built with {option}"),
        _ => format!("modprobe {module}, or use a kernel built with {option}"),
    };
    Check::new(label(feature), status, detail).fix(fix)
}

const TENANTS: &str = "tenants";

#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn tenants() -> Check {
    // A probe would load them.
    let is_loadable = |part: &Part| module::loadable_by_name(part.module().0);
    let (later, now): (Vec<_>, Vec<_>) = Part::ALL.into_iter().partition(is_loadable);
    if let Some(check) = later
        .iter()
        .find_map(|part| blocked(TENANTS, part.module().0, true))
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
        Err(_) => Check::info(TENANTS, "not tried"),
        Ok(Some((part, error))) => refused_part(part, &error),
        Ok(None) if later.is_empty() => Check::ok(
            TENANTS,
            "the kernel has nftables with connection tracking and NAT",
        ),
        Ok(None) => {
            let modules: Vec<_> = later.iter().map(|part| part.module().0).collect();
            let detail = format!(
                "the kernel loads these modules when they are needed: {}",
                modules.join(", ")
            );
            Check::info(TENANTS, detail)
        }
    }
}

/// The parts of nftables that the kernel refuses, and without which tenants are guarded less well.
#[expect(clippy::disallowed_methods, reason = "in a scratch namespace")]
pub fn guards() -> Vec<Check> {
    // A probe would load it.
    let is_loadable = |part: Part| module::loadable_by_name(part.module().0);
    let refused = |(part, loss): (Part, &str)| {
        let error = (!is_loadable(part)).then(|| part.attempt().err())??;
        let detail = format!("{loss}: the kernel refuses a rule: {error}");
        let fix = match error.errno {
            libc::EPERM => "run netpipe outside a user namespace".to_owned(),
            _ => format!("use a kernel built with {}", part.module().1),
        };
        Some(Check::warn("guards", detail).fix(fix))
    };
    let all = || {
        let has_tables = !is_loadable(Part::Tables) && Part::Tables.attempt().is_ok();
        let parts = Part::OPTIONAL.into_iter().filter(|_| has_tables);
        parts.filter_map(refused).collect()
    };
    let scratch = netns::create().and_then(|fd| Netns::from_fd(fd, "the scratch namespace"));
    scratch.and_then(|it| it.run(all)).unwrap_or_default()
}

fn refused_part(part: Part, error: &KernelError) -> Check {
    let (module, option) = part.module();
    let detail =
        format!("no networks with --tenant or --nat: the kernel refuses {module}: {error}");
    let check = Check::warn(TENANTS, detail);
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
    use crate::doctor::Status;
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
