//! The CDI (Container Device Interface) devices by which containers request networks, and Podman's
//! hook for annotations. Podman's networks are kept current along with the devices.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::Places;
use super::files::{read, remove, replace};
use super::podman::Podman;
use super::runtime::HOOK_TIMEOUT;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::settings_file::{NOTE, hook_in, noted_root};
use netpipe_spec::NetworkName;
use netpipe_store::local::make_directory;
use netpipe_sys::lock::{self, Lock};

/// The device for containers that configure their links by labels.
const LABEL: &str = "label";

/// The file of devices as it was set up, in the state directory: a repair takes the command from it.
const COPY: &str = "devices.json";

fn hook(program: &Path, network: Option<&str>, options: &[String]) -> Value {
    let mut words = vec!["netpipe", "hook"];
    words.extend(network);
    words.extend(options.iter().map(String::as_str));
    json!({ "path": program, "args": words, "timeout": HOOK_TIMEOUT })
}

/// The CDI file, with a device for each network whose name is a valid device name.
pub(super) fn cdi(
    program: &Path,
    options: &[String],
    networks: impl IntoIterator<Item = NetworkName>,
) -> String {
    let device = |name: &str, network: Option<&str>| {
        let mut hook = hook(program, network, options);
        hook["hookName"] = "createRuntime".into();
        json!({ "name": name, "containerEdits": { "hooks": [hook] } })
    };
    let mut devices = vec![device(LABEL, None)];
    // Every engine with CDI reads this version; a first digit needs that of Podman 4.3.
    let mut version = "0.3.0";
    for name in networks.into_iter().filter(is_device) {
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
fn is_device(name: &NetworkName) -> bool {
    let (name, is_plain) = (name.as_str(), |c: char| c.is_ascii_alphanumeric());
    name != LABEL
        && name.starts_with(is_plain)
        && name.ends_with(is_plain)
        && name.chars().all(|c| is_plain(c) || "_-.".contains(c))
}

/// Says how containers ask for a network that has no device, on a host that has devices.
pub fn warn_if_none(ctx: &Context, name: &NetworkName) {
    if is_device(name) || path(ctx).is_none() {
        return;
    }
    let why = match name.as_str() {
        LABEL => "the device of that name is for containers with labels",
        _ => {
            "its name must start and end with a letter or digit, and may have `_`, `-` and `.` between"
        }
    };
    ctx.warn(format!(
        "network `{name}` gets no device: {why}; containers ask for it with \
         `--device netpipe/net={LABEL} --label netpipe.attach='net:{name} auto'`"
    ));
}

pub(super) fn podman(program: &Path, options: &[String]) -> String {
    let file = json!({
        "version": "1.0.0",
        "hook": hook(program, None, options),
        "when": { "annotations": { "^netpipe\\.": ".*" } },
        "stages": ["createRuntime"],
    });
    format!("{file:#}\n")
}

pub fn note_file(state_dir: &Path) -> PathBuf {
    state_dir.join(NOTE)
}

/// The file of devices that this host keeps current. One that was set up for another system's root
/// counts only while that root is there.
pub fn path(ctx: &Context) -> Option<PathBuf> {
    noted_root(&ctx.state_dir).map(|root| Places::below(&root).devices())
}

/// The Podman beside those devices.
pub fn podman_of(ctx: &Context) -> Option<Podman> {
    noted_root(&ctx.state_dir).map(|root| Podman::below(&root))
}

/// Keeps others from writing the file: two at once would each leave out the network of the other.
pub fn lock(ctx: &Context) -> Result<Lock> {
    lock::take(&ctx.state_dir, "devices", "all", &ctx.interrupt)
}

/// Notes where the file of devices is, or that there is none any more. One that is made for another
/// system does not replace this host's.
pub(super) fn note(ctx: &Context, places: &Places) -> Result<()> {
    let note = note_file(&ctx.state_dir);
    let devices = places.devices();
    let is_noted = fs::read_link(&note).is_ok_and(|path| path == devices);
    let Some(text) = read(&devices)? else {
        if is_noted {
            remove(&note)?;
            remove(&ctx.state_dir.join(COPY))?;
        }
        return Ok(());
    };
    if !is_noted && !places.is_host && note.exists() {
        return Ok(());
    }
    make_directory(&ctx.state_dir)?;
    replace(&ctx.state_dir.join(COPY), &text)?;
    if is_noted {
        return Ok(());
    }
    netpipe_base::file::replace_link(&note, devices)
}

/// Updates the devices to the current networks, if this host has devices.
pub fn refresh(ctx: &Context) {
    if let Err(error) = renew(ctx) {
        ctx.warn(format!(
            "the devices of containers are as before: {error}; see `netpipe setup`"
        ));
    }
}

/// The networks that have devices in a file.
pub(super) fn networks_in(path: &Path) -> Vec<NetworkName> {
    let text = fs::read_to_string(path).unwrap_or_default();
    let file: Value = serde_json::from_str(&text).unwrap_or_default();
    let devices = file["devices"].as_array().into_iter().flatten().skip(1);
    let names = devices.filter_map(|device| device["name"].as_str()?.parse().ok());
    names.collect()
}

/// The text that the file should have, if it has another. The program and its options stay as they
/// were set up; on a host that an earlier release has set up, only the file itself tells them.
pub fn outdated(ctx: &Context, path: &Path) -> Result<Option<String>> {
    let now = read(path)?;
    let Some((program, options)) = command(ctx, now.as_deref())? else {
        return Ok(None);
    };
    let networks = ctx.registry()?.networks()?.into_iter();
    let wanted = cdi(&program, &options, networks.map(|(name, _)| name));
    Ok(Some(wanted).filter(|wanted| now.as_ref() != Some(wanted)))
}

/// The hook's program and options. `now` is the text of the file of devices.
fn command(ctx: &Context, now: Option<&str>) -> Result<Option<(PathBuf, Vec<String>)>> {
    let copy = read(&ctx.state_dir.join(COPY))?;
    Ok(copy.as_deref().into_iter().chain(now).find_map(hook_in))
}

/// The files of Podman's networks that are not as they should be.
pub fn outdated_for_podman(ctx: &Context) -> Result<Vec<PathBuf>> {
    let changes = podman_of(ctx).map(|podman| podman.changes(ctx));
    let changes = changes.transpose()?.into_iter().flatten();
    Ok(changes.map(|(path, _)| path).collect())
}

pub fn renew(ctx: &Context) -> Result<()> {
    if path(ctx).is_none() {
        return Ok(());
    }
    let _lock = lock(ctx)?;
    let Some(path) = path(ctx) else { return Ok(()) };
    let wanted = outdated(ctx, &path)?;
    wanted.map_or(Ok(()), |wanted| replace(&path, &wanted))?;
    match podman_of(ctx).zip(command(ctx, read(&path)?.as_deref())?) {
        Some((podman, (program, _))) => podman.renew(ctx, &program),
        None => Ok(()),
    }
}

/// Makes the copy on a host that an earlier release has set up.
pub fn keep_copy(ctx: &Context) -> Result<()> {
    let copy = ctx.state_dir.join(COPY);
    let Some(path) = path(ctx).filter(|_| !copy.exists()) else {
        return Ok(());
    };
    let _lock = lock(ctx)?;
    match read(&path)? {
        Some(text) if hook_in(&text).is_some() && !copy.exists() => replace(&copy, &text),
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
            let text = super::cdi("/netpipe".as_ref(), &[], names);
            let file: Value = serde_json::from_str(&text).unwrap();
            let all = file["devices"].as_array().unwrap().iter();
            let all: Vec<_> = all.map(|one| one["name"].as_str().unwrap()).collect();
            assert_eq!(all.join(" "), devices);
            assert_eq!(file["cdiVersion"], version);
        }
    }
}
