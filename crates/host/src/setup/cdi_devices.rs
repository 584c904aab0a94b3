//! The CDI (Container Device Interface) devices by which containers request networks, and Podman's
//! hook for annotations. Podman's networks are kept current along with the devices.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::SetupPaths;
use super::files::{read_if_exists, remove_if_exists, write_atomically};
use super::podman::PodmanNetworkDirs;
use super::runc_wrapper::HOOK_TIMEOUT_SECS;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::settings_file::{
    CDI_SPEC_SYMLINK, parse_hook_command_in_cdi_spec, read_saved_setup_root,
};
use netpipe_spec::NetworkName;
use netpipe_store::local::ensure_state_dir;
use netpipe_sys::lock::{self, FileLock};

/// The device for containers that configure their links by labels.
const LABEL_DEVICE_NAME: &str = "label";

/// The file of devices as it was set up, in the state directory: a repair takes the command from it.
const CDI_SPEC_COPY_FILE: &str = "devices.json";

fn build_hook_json(program: &Path, network: Option<&str>, options: &[String]) -> Value {
    let mut words = vec!["netpipe", "hook"];
    words.extend(network);
    words.extend(options.iter().map(String::as_str));
    json!({ "path": program, "args": words, "timeout": HOOK_TIMEOUT_SECS })
}

/// The CDI file, with a device for each network whose name is a valid device name.
pub(super) fn render_cdi_spec(
    program: &Path,
    options: &[String],
    networks: impl IntoIterator<Item = NetworkName>,
) -> String {
    let device = |name: &str, network: Option<&str>| {
        let mut hook = build_hook_json(program, network, options);
        hook["hookName"] = "createRuntime".into();
        json!({ "name": name, "containerEdits": { "hooks": [hook] } })
    };
    let mut devices = vec![device(LABEL_DEVICE_NAME, None)];
    // Every engine with CDI reads this version; a first digit needs that of Podman 4.3.
    let mut version = "0.3.0";
    for name in networks.into_iter().filter(is_valid_device_name) {
        if name.as_str().starts_with(|c: char| c.is_ascii_digit()) {
            version = "0.5.0";
        }
        devices.push(device(name.as_str(), Some(name.as_str())));
    }
    let file = json!({ "cdiVersion": version, "kind": "netpipe/net", "devices": devices });
    format!("{file:#}\n")
}

/// Whether a network's name can be that of a device (`ValidateDeviceName` in CDI's pkg/parser).
/// Engines ignore a whole file that has any other, or one name twice.
fn is_valid_device_name(name: &NetworkName) -> bool {
    let name = name.as_str();
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    name != LABEL_DEVICE_NAME
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|c| is_plain(c) || "_-.".contains(c))
}

/// Says how containers ask for a network that has no device, on a host that has devices.
pub fn warn_if_network_name_invalid_for_cdi(ctx: &Context, name: &NetworkName) {
    if is_valid_device_name(name) || spec_path_under_saved_setup_root(ctx).is_none() {
        return;
    }
    let why = match name.as_str() {
        LABEL_DEVICE_NAME => "the device of that name is for containers with labels",
        _ => {
            "its name must start and end with a letter or digit, and may have `_`, `-` and `.` between"
        }
    };
    ctx.warn(format!(
        "network `{name}` gets no device: {why}; containers ask for it with \
         `--device netpipe/net={LABEL_DEVICE_NAME} --label netpipe.attach='net:{name} auto'`"
    ));
}

pub(super) fn render_podman_annotation_hook_json(program: &Path, options: &[String]) -> String {
    let file = json!({
        "version": "1.0.0",
        "hook": build_hook_json(program, None, options),
        "when": { "annotations": { "^netpipe\\.": ".*" } },
        "stages": ["createRuntime"],
    });
    format!("{file:#}\n")
}

pub fn spec_symlink_path(state_dir: &Path) -> PathBuf {
    state_dir.join(CDI_SPEC_SYMLINK)
}

/// The file of devices that this host keeps current. One that was set up for another system's root
/// counts only while that root is there.
pub fn spec_path_under_saved_setup_root(ctx: &Context) -> Option<PathBuf> {
    read_saved_setup_root(&ctx.state_dir).map(|root| SetupPaths::under_root(&root).cdi_spec_file())
}

/// The Podman beside those devices.
pub fn find_podman_network_dirs(ctx: &Context) -> Option<PodmanNetworkDirs> {
    read_saved_setup_root(&ctx.state_dir).map(|root| PodmanNetworkDirs::detect_under_root(&root))
}

/// Keeps others from writing the file: two at once would each leave out the network of the other.
pub fn lock_spec_file(ctx: &Context) -> Result<FileLock> {
    lock::acquire_exclusive(&ctx.state_dir, "devices", "all", &ctx.interrupt)
}

/// Notes where the file of devices is, or that there is none any more. One that is made for another
/// system does not replace this host's.
pub(super) fn update_spec_symlink_and_copy(ctx: &Context, paths: &SetupPaths) -> Result<()> {
    let note = spec_symlink_path(&ctx.state_dir);
    let devices = paths.cdi_spec_file();
    let is_noted = fs::read_link(&note).is_ok_and(|path| path == devices);
    let Some(text) = read_if_exists(&devices)? else {
        if is_noted {
            remove_if_exists(&note)?;
            remove_if_exists(&ctx.state_dir.join(CDI_SPEC_COPY_FILE))?;
        }
        return Ok(());
    };
    if !is_noted && !paths.is_host && note.exists() {
        return Ok(());
    }
    ensure_state_dir(&ctx.state_dir)?;
    write_atomically(&ctx.state_dir.join(CDI_SPEC_COPY_FILE), &text)?;
    if is_noted {
        return Ok(());
    }
    netpipe_base::file::replace_symlink(&note, devices)
}

/// Updates the devices to the current networks, if this host has devices.
pub fn sync_cdi_and_podman_networks_or_warn(ctx: &Context) {
    if let Err(error) = sync_cdi_and_podman_networks(ctx) {
        ctx.warn(format!(
            "the devices of containers are as before: {error}; see `netpipe setup`"
        ));
    }
}

/// The networks that have devices in a file.
pub(super) fn read_networks_in_spec(path: &Path) -> Vec<NetworkName> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let file: Value = serde_json::from_str(&text).unwrap_or_default();
    let devices = file["devices"].as_array().into_iter().flatten().skip(1);
    let names = devices.filter_map(|device| device["name"].as_str()?.parse().ok());
    names.collect()
}

/// The text that the file should have, if it has another. The program and its options stay as they
/// were set up; on a host that an earlier release has set up, only the file itself tells them.
pub fn render_spec_if_outdated(ctx: &Context, path: &Path) -> Result<Option<String>> {
    let now = read_if_exists(path)?;
    let Some((program, options)) = read_hook_command(ctx, now.as_deref())? else {
        return Ok(None);
    };
    let networks = ctx.registry()?.networks()?.into_iter();
    let wanted = render_cdi_spec(&program, &options, networks.map(|(name, _)| name));
    Ok(Some(wanted).filter(|wanted| now.as_ref() != Some(wanted)))
}

/// The hook's program and options. `now` is the text of the file of devices.
fn read_hook_command(ctx: &Context, now: Option<&str>) -> Result<Option<(PathBuf, Vec<String>)>> {
    let copy = read_if_exists(&ctx.state_dir.join(CDI_SPEC_COPY_FILE))?;
    Ok(copy
        .as_deref()
        .into_iter()
        .chain(now)
        .find_map(parse_hook_command_in_cdi_spec))
}

/// The files of Podman's networks that are not as they should be.
pub fn list_out_of_sync_podman_network_files(ctx: &Context) -> Result<Vec<PathBuf>> {
    let changes = find_podman_network_dirs(ctx).map(|podman| podman.plan_network_file_changes(ctx));
    let changes = changes.transpose()?.into_iter().flatten();
    Ok(changes.map(|(path, _)| path).collect())
}

pub fn sync_cdi_and_podman_networks(ctx: &Context) -> Result<()> {
    if spec_path_under_saved_setup_root(ctx).is_none() {
        return Ok(());
    }
    let _lock = lock_spec_file(ctx)?;
    let Some(path) = spec_path_under_saved_setup_root(ctx) else {
        return Ok(());
    };
    let wanted = render_spec_if_outdated(ctx, &path)?;
    wanted.map_or(Ok(()), |wanted| write_atomically(&path, &wanted))?;
    match find_podman_network_dirs(ctx)
        .zip(read_hook_command(ctx, read_if_exists(&path)?.as_deref())?)
    {
        Some((podman, (program, _))) => podman.sync_network_files(ctx, &program),
        None => Ok(()),
    }
}

/// Makes the copy on a host that an earlier release has set up.
pub fn ensure_spec_backup_in_state_dir(ctx: &Context) -> Result<()> {
    let copy = ctx.state_dir.join(CDI_SPEC_COPY_FILE);
    let Some(path) = spec_path_under_saved_setup_root(ctx).filter(|_| !copy.exists()) else {
        return Ok(());
    };
    let _lock = lock_spec_file(ctx)?;
    match read_if_exists(&path)? {
        Some(text) if parse_hook_command_in_cdi_spec(&text).is_some() && !copy.exists() => {
            write_atomically(&copy, &text)
        }
        _ => Ok(()),
    }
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
            let all = file["devices"].as_array().unwrap().iter();
            let all: Vec<_> = all.map(|one| one["name"].as_str().unwrap()).collect();
            assert_eq!(all.join(" "), devices);
            assert_eq!(file["cdiVersion"], version);
        }
    }
}
