//! The name that a container asks for its interface (`interface_name`, from Docker 28).
//!
//! Docker ignores the name that a plugin gives, and adds the lowest free number to its prefix (moby,
//! libnetwork/drivers/remote/driver.go). If that cannot give the name, netpipe renames the link. It does
//! so in `EndpointOperInfo`, which Docker calls after it has moved the link and before the container's
//! first instruction (`connectToNetwork` in daemon/container_operations.go).

use std::fs;
use std::path::{Path, PathBuf};

use super::records;
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::first_failed_step_error;
use netpipe_context::{Context, links};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_spec::{IfName, Target};
use netpipe_sys::boot::{can_rename_up_links, kernel_release};
use netpipe_sys::link::Link;

/// The start of Docker's name for a link that netpipe renames.
const TEMPORARY_NAME_PREFIX: &str = "npr";

/// A symbolic link in the state directory, since another run of the agent may get Docker's next call.
/// Its text is the name, behind the container's namespace once that is known.
fn requested_name_symlink_path(ctx: &Context, endpoint: &str) -> Result<PathBuf> {
    let link = records::endpoint_link_name(endpoint)?;
    Ok(ctx.state_dir.join(format!("docker-{link}")))
}

pub(super) fn save_requested_name(
    ctx: &Context,
    endpoint: &str,
    sandbox: &str,
    name: &IfName,
) -> Result<()> {
    let file = requested_name_symlink_path(ctx, endpoint)?;
    netpipe_base::file::replace_symlink(&file, Path::new(sandbox).join(name.as_str()))
}

fn load_requested_name(ctx: &Context, endpoint: &str) -> Option<(String, IfName)> {
    let text = fs::read_link(requested_name_symlink_path(ctx, endpoint).ok()?).ok()?;
    let name = text.file_name()?.to_str()?.parse().ok()?;
    Some((text.parent()?.to_str()?.to_owned(), name))
}

pub(super) fn delete_requested_name_symlink(ctx: &Context, endpoint: &str) {
    let _ = requested_name_symlink_path(ctx, endpoint).map(fs::remove_file);
}

pub(super) fn resolve_sandbox_target(sandbox: &str) -> Result<ResolvedTarget> {
    let sandbox: Target = sandbox.parse()?;
    ResolvedTarget::from_sandbox(&sandbox, &sandbox, &ContainerWaitOptions::default())
}

/// The prefix of a link that is to be renamed. Docker's name is unique, for the link returns to the host.
fn temporary_name_prefix(endpoint: &str) -> String {
    format!(
        "{TEMPORARY_NAME_PREFIX}{}",
        endpoint.get(..11).unwrap_or_default()
    )
}

/// The prefix that Docker is to be told; none if the container asks for no name. A failed renaming cannot
/// fail the start, so what would prevent it is refused now.
pub(super) fn choose_prefix_and_save_rename(
    ctx: &Context,
    endpoint: &str,
    sandbox: &str,
) -> Result<Option<String>> {
    let Some((_, name)) = load_requested_name(ctx, endpoint) else {
        return Ok(None);
    };
    let there =
        resolve_sandbox_target(sandbox).and_then(|place| links::list(&mut place.open_netlink()?));
    let seen = there.as_deref().unwrap_or_default();
    let cannot = format!("cannot name the interface `{name}` (interface_name)");
    if seen.iter().any(|link| link.name == name.as_str()) {
        let why = format!("{cannot}: the container has one of that name already");
        return Err(Error::conflict(why).with_hint("specify a name that does not start with `eth`"));
    }
    if let Some(prefix) = docker_prefix_yielding_name(name.as_str(), seen) {
        return Ok(Some(prefix.into()));
    }
    let hint = "specify a name that ends in 0, such as `lan0`";
    there.map_err(|error| error.with_prefix(&cannot).replace_hints(hint))?;
    if !can_rename_up_links(&kernel_release()) {
        return Err(Error::usage(format!("{cannot}: that needs Linux 6.2")).with_hint(hint));
    }
    save_requested_name(ctx, endpoint, sandbox, &name)?;
    Ok(Some(temporary_name_prefix(endpoint)))
}

/// The prefix from which Docker itself makes this name, beside these links.
fn docker_prefix_yielding_name<'n>(name: &'n str, there: &[Link]) -> Option<&'n str> {
    let (prefix, last) = name.split_at_checked(name.len().checked_sub(1)?)?;
    let is_renamed = |link: &Link| {
        link.other_names
            .iter()
            .any(|other| other.starts_with(TEMPORARY_NAME_PREFIX))
    };
    let is_dockers = |nth: u8| {
        let name = format!("{prefix}{nth}");
        there
            .iter()
            .any(|link| link.name == name && !is_renamed(link))
    };
    (0..last.parse::<u8>().ok()?)
        .all(is_dockers)
        .then_some(prefix)
}

/// Renames the link if that is due. Docker still finds it by its own name, as an alternative one.
pub(super) fn apply_pending_rename(ctx: &Context, endpoint: &str) -> Result<()> {
    let Some((sandbox, name)) = load_requested_name(ctx, endpoint).filter(|(at, _)| !at.is_empty())
    else {
        return Ok(());
    };
    let before: IfName = format!("{}0", temporary_name_prefix(endpoint)).parse()?;
    let place = resolve_sandbox_target(&sandbox)?;
    let mut site = OpenTarget::open(ctx, &place, |_| Vec::new())?;
    if site.inside.link(&before).is_none() {
        return Ok(());
    }
    first_failed_step_error(
        site.executor(ctx)
            .run_steps_best_effort(&[Step::Rename { name, before }]),
    )
}

#[cfg(test)]
mod tests {
    use super::{Link, can_rename_up_links, docker_prefix_yielding_name};

    #[test]
    fn docker_counts_only_the_links_that_it_has_named() {
        let link = |name: &str, other: &[&str]| Link {
            name: name.into(),
            other_names: other.iter().map(|name| (*name).to_owned()).collect(),
            ..Link::default()
        };
        let there = [link("eth0", &[]), link("eth1", &["npr1f1f1f1f1f10"])];
        assert_eq!(docker_prefix_yielding_name("lan0", &there), Some("lan"));
        assert_eq!(docker_prefix_yielding_name("eth10", &there), Some("eth1"));
        assert_eq!(
            docker_prefix_yielding_name("eth1", &there[..1]),
            Some("eth")
        );
        for name in ["eth2", "lan1", "wan"] {
            assert_eq!(docker_prefix_yielding_name(name, &there), None, "{name}");
        }
    }

    #[test]
    fn old_kernels_rename_no_link_that_is_up() {
        let all = [
            "",
            "5.15.0-91",
            "6.1.0-18-amd64",
            "6.2-rc1",
            "6.12.9",
            "7.0",
        ];
        let renames = [false, false, false, true, true, true];
        assert_eq!(all.map(can_rename_up_links), renames);
    }
}
