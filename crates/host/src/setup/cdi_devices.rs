//! Keeps the CDI (Container Device Interface) devices up to date with which a container asks for a
//! network, as in `docker run --device netpipe/net=lan`, and Podman's network and hook files.
//!
//! The CDI file, or *spec*, has one device per network, whose hook runs `netpipe hook lan` before
//! the container's program starts. `netpipe setup` leaves three things behind:
//! - The spec, below a root directory: normally `/`, but possibly the root of another system.
//! - A symbolic link to it in the state directory. Without that, the host is not set up.
//! - A backup in the state directory, from which the hook's command can be read if the spec is
//!   lost.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::SetupPaths;
use super::files::{read_if_exists, remove_if_exists, write_atomically};
use super::podman::PodmanNetworkDirs;
use super::runc_wrapper::HOOK_TIMEOUT_SECS;
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_context::settings_file::{
    CDI_SPEC_SYMLINK, parse_hook_command_in_cdi_spec, read_saved_setup_root,
};
use netpipe_spec::NetworkName;
use netpipe_store::local::ensure_state_dir;
use netpipe_sys::lock::{self, FileLock};

/// The name of the CDI device for containers that configure their links with labels.
const LABEL_DEVICE_NAME: &str = "label";

const CDI_SPEC_BACKUP_FILE: &str = "devices.json";

/// Updates the CDI devices and Podman's networks to match the current networks, if this host is set
/// up.
pub fn sync_cdi_and_podman_networks(ctx: &Context) -> Result<()> {
    if spec_path_under_saved_setup_root(ctx).is_none() {
        return Ok(());
    }

    let _lock = lock_spec_file(ctx)?;
    // Check again under the lock: `setup --undo` may have run in the meantime.
    let Some(path) = spec_path_under_saved_setup_root(ctx) else {
        return Ok(());
    };

    if let Some(text) = render_spec_if_outdated(ctx, &path)? {
        write_atomically(&path, &text)?;
    }

    // Podman's network files are written for the same program that the CDI hooks run.
    let podman_dirs = find_podman_network_dirs(ctx);
    let hook_command = read_hook_command(ctx, read_if_exists(&path)?.as_deref())?;
    if let Some(podman_dirs) = podman_dirs
        && let Some(hook_command) = hook_command
    {
        podman_dirs.sync_network_files(ctx, &hook_command.program)?;
    }
    Ok(())
}

/// Only warns of a failure. Does nothing during a bulk change, whose caller syncs at the end.
pub fn sync_cdi_and_podman_networks_or_warn(ctx: &Context) {
    if ctx.bulk_change.is_none()
        && let Err(error) = sync_cdi_and_podman_networks(ctx)
    {
        ctx.warn_once(format!("the CDI devices were not updated: {error}; see `netpipe setup`"));
    }
}

/// Writes the files that a killed command has left outdated. Compares before it takes the lock, which
/// would end the caller's snapshot of the store.
pub fn sync_if_outdated_or_warn(ctx: &Context) {
    let Some(path) = spec_path_under_saved_setup_root(ctx) else {
        return;
    };
    let is_current = matches!(render_spec_if_outdated(ctx, &path), Ok(None))
        && list_out_of_sync_podman_network_files(ctx).is_ok_and(|paths| paths.is_empty());
    if !is_current {
        sync_cdi_and_podman_networks_or_warn(ctx);
    }
}

pub fn list_out_of_sync_podman_network_files(ctx: &Context) -> Result<Vec<PathBuf>> {
    let Some(podman_dirs) = find_podman_network_dirs(ctx) else {
        return Ok(Vec::new());
    };
    let changes = podman_dirs.plan_network_file_changes(ctx)?;
    Ok(changes.into_iter().map(|(path, _)| path).collect())
}

/// Returns the text that the CDI file should have, or `None` if the file is up to date or the
/// hook's command is unknown. The hook's program and options stay as they were set up. Without
/// the backup, they are read from the file itself.
pub fn render_spec_if_outdated(ctx: &Context, path: &Path) -> Result<Option<String>> {
    let current_text = read_if_exists(path)?;
    let Some(HookCommand { program, options }) = read_hook_command(ctx, current_text.as_deref())?
    else {
        return Ok(None);
    };

    let networks = ctx.registry()?.networks()?.into_iter();
    let desired_text = render_cdi_spec(&program, &options, networks.map(|(name, _)| name));
    Ok((current_text.as_ref() != Some(&desired_text)).then_some(desired_text))
}

struct HookCommand {
    program: PathBuf,
    options: Vec<String>,
}

fn read_hook_command(ctx: &Context, current_text: Option<&str>) -> Result<Option<HookCommand>> {
    let backup_text = read_if_exists(&backup_path(ctx))?;
    for text in [backup_text.as_deref(), current_text].into_iter().flatten() {
        if let Some((program, options)) = parse_hook_command_in_cdi_spec(text) {
            return Ok(Some(HookCommand { program, options }));
        }
    }
    Ok(None)
}

/// Brings the symbolic link and the backup in the state directory in line with the CDI file under
/// `paths`.
///
/// - The link points to that file: the backup is refreshed, or both are removed if the file no
///   longer exists.
/// - The link is missing or broken: it is pointed at that file, if the file exists.
/// - The link points to another root's file: this host's own file takes it over, but the file of
///   another system's root does not.
pub(super) fn update_spec_symlink_and_copy(ctx: &Context, paths: &SetupPaths) -> Result<()> {
    let symlink_path = spec_symlink_path(&ctx.state_dir);
    let spec_path = paths.cdi_spec_file();
    let is_linked = fs::read_link(&symlink_path).is_ok_and(|path| path == spec_path);
    let spec_text = read_if_exists(&spec_path)?;

    if is_linked {
        return match spec_text {
            Some(text) => write_backup(ctx, &text),
            None => remove_symlink_and_backup(ctx),
        };
    }

    let Some(text) = spec_text else {
        return Ok(());
    };
    // `is_host` means that the root is this host's own `/`. `exists` follows the link, so a broken
    // link counts as missing.
    let may_take_over_symlink = paths.is_host || !symlink_path.exists();
    if may_take_over_symlink {
        write_backup(ctx, &text)?;
        netpipe_base::file::replace_symlink(&symlink_path, spec_path)?;
    }
    Ok(())
}

fn backup_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join(CDI_SPEC_BACKUP_FILE)
}

fn write_backup(ctx: &Context, text: &str) -> Result<()> {
    ensure_state_dir(&ctx.state_dir)?;
    write_atomically(&backup_path(ctx), text)
}

fn remove_symlink_and_backup(ctx: &Context) -> Result<()> {
    remove_if_exists(&spec_symlink_path(&ctx.state_dir))?;
    remove_if_exists(&backup_path(ctx))?;
    Ok(())
}

pub fn ensure_spec_backup_in_state_dir(ctx: &Context) -> Result<()> {
    let backup = backup_path(ctx);
    let Some(path) = spec_path_under_saved_setup_root(ctx) else {
        return Ok(());
    };
    if backup.exists() {
        return Ok(());
    }

    let _lock = lock_spec_file(ctx)?;
    // Another process may have made the backup while this one waited for the lock. A file without a
    // readable hook command would be useless as a backup.
    match read_if_exists(&path)? {
        Some(text) if parse_hook_command_in_cdi_spec(&text).is_some() && !backup.exists() => {
            write_atomically(&backup, &text)
        }
        _ => Ok(()),
    }
}

pub(super) fn read_networks_in_spec(path: &Path) -> Vec<NetworkName> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let file: Value = serde_json::from_str(&text).unwrap_or_default();
    // Skip the first device: it is for containers that configure their links with labels, and names
    // no network.
    let devices = file["devices"].as_array().into_iter().flatten().skip(1);
    devices.filter_map(|device| device["name"].as_str()?.parse().ok()).collect()
}

pub fn spec_symlink_path(state_dir: &Path) -> PathBuf {
    state_dir.join(CDI_SPEC_SYMLINK)
}

/// Returns the path of the CDI file that this host keeps up to date. A file that was set up under
/// another system's root counts only while that root exists.
pub fn spec_path_under_saved_setup_root(ctx: &Context) -> Option<PathBuf> {
    read_saved_setup_root(&ctx.state_dir).map(|root| SetupPaths::under_root(&root).cdi_spec_file())
}

pub fn find_podman_network_dirs(ctx: &Context) -> Option<PodmanNetworkDirs> {
    read_saved_setup_root(&ctx.state_dir).map(|root| PodmanNetworkDirs::detect_under_root(&root))
}

/// Locks the CDI file. Two concurrent writers would each leave out the other's new network.
pub fn lock_spec_file(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, "devices", "all", &ctx.interrupt)
}

/// Renders the CDI file, with a device for each network whose name is a valid device name.
pub(super) fn render_cdi_spec(
    program: &Path,
    options: &[String],
    networks: impl IntoIterator<Item = NetworkName>,
) -> String {
    let build_device = |name: &str, network: Option<&str>| {
        let mut hook = build_hook_json(program, network, options);
        hook["hookName"] = "createRuntime".into();
        json!({ "name": name, "containerEdits": { "hooks": [hook] } })
    };

    // The first device names no network: its hook takes the container's links from its labels.
    let mut devices = vec![build_device(LABEL_DEVICE_NAME, None)];
    // Declare CDI version 0.3.0 if possible, because every engine with CDI reads it. A device name
    // that starts with a digit needs 0.5.0, which Podman reads from 4.3 on.
    let mut version = "0.3.0";
    for name in networks.into_iter().filter(is_valid_device_name) {
        if name.as_str().starts_with(|c: char| c.is_ascii_digit()) {
            version = "0.5.0";
        }
        devices.push(build_device(name.as_str(), Some(name.as_str())));
    }

    let file = json!({ "cdiVersion": version, "kind": "netpipe/net", "devices": devices });
    format!("{file:#}\n")
}

/// Returns whether a network's name is a valid CDI device name (`ValidateDeviceName` in CDI's
/// pkg/parser). Engines ignore the whole file if it has an invalid or duplicate name.
fn is_valid_device_name(name: &NetworkName) -> bool {
    let name = name.as_str();
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    // A network called `label` would duplicate the name of the built-in device.
    name != LABEL_DEVICE_NAME
        && name.starts_with(is_alphanumeric)
        && name.ends_with(is_alphanumeric)
        && name.chars().all(|c| is_alphanumeric(c) || "_-.".contains(c))
}

/// On a host with CDI devices, warns if a network's name cannot be a device name, and explains how
/// containers can request the network instead.
pub fn warn_if_network_name_invalid_for_cdi(ctx: &Context, name: &NetworkName) {
    if is_valid_device_name(name) || spec_path_under_saved_setup_root(ctx).is_none() {
        return;
    }

    let reason = match name.as_str() {
        LABEL_DEVICE_NAME => "the device of that name is for containers with labels",
        _ => {
            "its name must start and end with a letter or digit, and may have `_`, `-` and `.` \
             between"
        }
    };
    let options = command!("--device", format!("netpipe/net={LABEL_DEVICE_NAME}"), "--label")
        .joined("netpipe.attach=", &format!("net:{name} auto"));
    ctx.warn(format!(
        "network `{name}` gets no device: {reason}; containers request it with `{options}`"
    ));
}

fn build_hook_json(program: &Path, network: Option<&str>, options: &[String]) -> Value {
    let mut arguments = vec!["netpipe", "hook"];
    arguments.extend(network);
    arguments.extend(options.iter().map(String::as_str));
    json!({ "path": program, "args": arguments, "timeout": HOOK_TIMEOUT_SECS })
}

/// Renders the OCI hook file with which Podman runs `netpipe hook` for each container that has an
/// annotation starting with `netpipe.`.
pub(super) fn render_podman_annotation_hook_json(program: &Path, options: &[String]) -> String {
    let file = json!({
        "version": "1.0.0",
        "hook": build_hook_json(program, None, options),
        "when": { "annotations": { "^netpipe\\.": ".*" } },
        "stages": ["createRuntime"],
    });
    format!("{file:#}\n")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    #[test]
    fn only_names_that_engines_take_are_devices() {
        for (networks, version, devices) in [
            ("a br0.10 my_lan-2", "0.3.0", "label a br0.10 my_lan-2"),
            ("dmz_ _dmz a- a. a@b a=b a,b label 1_", "0.3.0", "label"),
            ("lan 10g", "0.5.0", "label lan 10g"),
        ] {
            let names = networks.split(' ').map(|name| name.parse().unwrap());
            let text = super::render_cdi_spec("/netpipe".as_ref(), &[], names);
            let file: Value = serde_json::from_str(&text).unwrap();
            let entries = file["devices"].as_array().unwrap().iter();
            let device_names: Vec<_> =
                entries.map(|device| device["name"].as_str().unwrap()).collect();
            assert_eq!(device_names.join(" "), devices);
            assert_eq!(file["cdiVersion"], version);
        }
    }
}
