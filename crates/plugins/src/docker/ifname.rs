//! Gives a container's interface the name that it requests with `interface_name` (Docker 28 and
//! later).
//!
//! Docker ignores the name that a plugin returns, and appends the lowest free number to the
//! plugin's prefix (moby, libnetwork/drivers/remote/driver.go). That is enough for `lan0`, for
//! which netpipe simply returns the prefix `lan`. No prefix yields `wan`, however. Such a link gets
//! a temporary name, and netpipe renames it in `EndpointOperInfo`. Docker calls that after moving
//! the link and before the container's process starts (`connectToNetwork` in
//! daemon/container_operations.go).
//!
//! The name arrives with `CreateEndpoint`, two calls earlier. netpipe's daemon may be restarted in
//! between, so the name is kept on disk, as the target of a symlink.

use std::fs;
use std::path::{Path, PathBuf};

use super::records;
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, links};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_plan::Step;
use netpipe_spec::{IfName, Target};
use netpipe_sys::boot::{can_rename_up_links, kernel_release};
use netpipe_sys::link::Link;

/// The prefix of the temporary name that Docker gives a link which netpipe will rename.
const TEMPORARY_NAME_PREFIX: &str = "npr";
/// How much of the endpoint ID fits into a 15-byte name, between the prefix and Docker's digit.
const ENDPOINT_ID_LEN_IN_NAME: usize = 11;

/// Returns the path of the symlink that stores the requested interface name.
///
/// The symlink's target is the name, preceded by the container's namespace path if a rename is
/// pending.
fn requested_name_symlink_path(ctx: &Context, endpoint: &str) -> Result<PathBuf> {
    let link = records::endpoint_link_name(endpoint)?;
    Ok(ctx.state_dir.join(format!("docker-{link}")))
}

/// Stores the name that the endpoint's interface should get. `sandbox` is the path of the
/// container's namespace if netpipe must rename the link, and otherwise empty.
pub(super) fn save_requested_name(
    ctx: &Context,
    endpoint: &str,
    sandbox: &str,
    name: &IfName,
) -> Result<()> {
    let file = requested_name_symlink_path(ctx, endpoint)?;
    netpipe_base::file::replace_symlink(&file, Path::new(sandbox).join(name.as_str()))
}

struct RequestedName {
    name: IfName,
    /// The path of the container's namespace, if netpipe still has to rename the link in it.
    rename_in_sandbox: Option<String>,
}

/// Returns `None` if the container requests no name.
fn load_requested_name(ctx: &Context, endpoint: &str) -> Option<RequestedName> {
    let target = fs::read_link(requested_name_symlink_path(ctx, endpoint).ok()?).ok()?;
    let name = target.file_name()?.to_str()?.parse().ok()?;
    let sandbox = target.parent()?.to_str()?;
    Some(RequestedName {
        name,
        rename_in_sandbox: (!sandbox.is_empty()).then(|| sandbox.to_owned()),
    })
}

pub(super) fn delete_requested_name_symlink(ctx: &Context, endpoint: &str) {
    let _ = requested_name_symlink_path(ctx, endpoint).map(fs::remove_file);
}

/// Opens the namespace at the path `sandbox`. The container's name is unknown, so the path also
/// serves as the target's name.
pub(super) fn resolve_sandbox_target(sandbox: &str) -> Result<ResolvedTarget> {
    let sandbox: Target = sandbox.parse()?;
    ResolvedTarget::from_engine_netns_path_or_pid(
        &sandbox,
        &sandbox,
        &ContainerWaitOptions::default(),
    )
}

/// Returns the temporary name prefix for a link that netpipe will rename.
///
/// The prefix is unique for each endpoint, so that names cannot collide when the link returns to
/// the host under the name that Docker gave it.
fn temporary_name_prefix(endpoint: &str) -> String {
    format!(
        "{TEMPORARY_NAME_PREFIX}{}",
        endpoint.get(..ENDPOINT_ID_LEN_IN_NAME).unwrap_or_default()
    )
}

/// Returns the interface name prefix to give Docker, or `None` if the container requests no name.
///
/// If a rename will be needed, this checks now that it is possible, because a later error could not
/// stop the container's start.
pub(super) fn choose_ifname_prefix_and_save_rename(
    ctx: &Context,
    endpoint: &str,
    sandbox: &str,
) -> Result<Option<String>> {
    let Some(RequestedName { name, .. }) = load_requested_name(ctx, endpoint) else {
        return Ok(None);
    };

    // If the links cannot be listed, go on as if there were none: a name that ends in 0 still
    // works. The error matters only if netpipe has to rename the link.
    let links_result = resolve_sandbox_target(sandbox)
        .and_then(|resolved_target| links::list(&mut resolved_target.open_netlink()?));
    let existing_links = links_result.as_deref().unwrap_or_default();
    let context = format!("cannot name the interface `{name}` (interface_name)");
    if existing_links.iter().any(|link| link.name == name.as_str()) {
        let message = format!("{context}: the container already has an interface with that name");
        return Err(
            Error::conflict(message).with_hint("specify a name that does not start with `eth`")
        );
    }

    if let Some(prefix) = find_ifname_prefix_docker_expands_to(name.as_str(), existing_links) {
        return Ok(Some(prefix.into()));
    }

    let hint = "specify a name that ends in 0, such as `lan0`";
    links_result.map_err(|error| error.with_prefix(&context).replace_hints(hint))?;
    if !can_rename_up_links(&kernel_release()) {
        return Err(Error::usage(format!("{context}: that needs Linux 6.2")).with_hint(hint));
    }

    save_requested_name(ctx, endpoint, sandbox, &name)?;
    Ok(Some(temporary_name_prefix(endpoint)))
}

/// Returns the prefix from which Docker itself would derive `name`, given the container's existing
/// links, or `None` if there is no such prefix.
///
/// The prefix is all but the last digit, so `eth10` is `eth1` with the number 0.
fn find_ifname_prefix_docker_expands_to<'n>(
    name: &'n str,
    existing_links: &[Link],
) -> Option<&'n str> {
    let (prefix, last_char) = name.split_at_checked(name.len().checked_sub(1)?)?;
    // Docker does not count a link that netpipe has renamed. Such a link has its temporary name as
    // an alternative name.
    let is_renamed =
        |link: &Link| link.altnames.iter().any(|other| other.starts_with(TEMPORARY_NAME_PREFIX));
    let is_named_by_docker = |number: u8| {
        let numbered_name = format!("{prefix}{number}");
        existing_links.iter().any(|link| link.name == numbered_name && !is_renamed(link))
    };

    // Docker appends the lowest free number, so all lower numbers must be taken.
    let number: u8 = last_char.parse().ok()?;
    (0..number).all(is_named_by_docker).then_some(prefix)
}

/// Renames the link if a rename is pending. Docker's name stays as an alternative name, so Docker
/// still finds the link.
pub(super) fn apply_pending_rename(ctx: &Context, endpoint: &str) -> Result<()> {
    let Some(RequestedName { name, rename_in_sandbox: Some(sandbox) }) =
        load_requested_name(ctx, endpoint)
    else {
        return Ok(());
    };

    let temporary_name: IfName = format!("{}0", temporary_name_prefix(endpoint)).parse()?;
    let resolved_target = resolve_sandbox_target(&sandbox)?;
    let mut open_target = OpenTarget::open(ctx, &resolved_target, |_| Vec::new())?;
    // Docker has not moved the link into the container, or the link has been renamed already.
    if open_target.netns_state.link(&temporary_name).is_none() {
        return Ok(());
    }

    let rename = Step::Rename { name, before: temporary_name };
    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&[rename]))
}

#[cfg(test)]
mod tests {
    use super::{Link, can_rename_up_links, find_ifname_prefix_docker_expands_to};

    #[test]
    fn docker_counts_only_the_links_that_it_has_named() {
        let link = |name: &str, other_names: &[&str]| Link {
            name: name.into(),
            altnames: other_names.iter().map(|name| (*name).to_owned()).collect(),
            ..Link::default()
        };
        let existing = [link("eth0", &[]), link("eth1", &["npr1f1f1f1f1f10"])];

        assert_eq!(find_ifname_prefix_docker_expands_to("lan0", &existing), Some("lan"));
        assert_eq!(find_ifname_prefix_docker_expands_to("eth10", &existing), Some("eth1"));
        assert_eq!(find_ifname_prefix_docker_expands_to("eth1", &existing[..1]), Some("eth"));
        for name in ["eth2", "lan1", "wan"] {
            assert_eq!(find_ifname_prefix_docker_expands_to(name, &existing), None, "{name}");
        }
    }

    #[test]
    fn old_kernels_rename_no_link_that_is_up() {
        let releases = ["", "5.15.0-91", "6.1.0-18-amd64", "6.2-rc1", "6.12.9", "7.0"];
        let expected = [false, false, false, true, true, true];
        assert_eq!(releases.map(can_rename_up_links), expected);
    }
}
