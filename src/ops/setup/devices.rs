//! The CDI (Container Device Interface) devices by which containers request networks, and Podman's
//! hook for annotations.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::Places;
use super::files::{read, replace};
use super::runtime::HOOK_TIMEOUT;
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::spec::NetworkName;
use crate::sys::lock;
use netpipe_store::local::make_directory;

/// The device for containers that configure their links by labels.
const LABEL: &str = "label";

/// A symbolic link in the state directory to the CDI file, so that network changes can update it.
const NOTE: &str = "devices";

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
    networks: impl Iterator<Item = NetworkName>,
) -> Result<String> {
    let device = |name: &str, network: Option<&str>| {
        let mut hook = hook(program, network, options);
        hook["hookName"] = "createRuntime".into();
        json!({ "name": name, "containerEdits": { "hooks": [hook] } })
    };
    let mut devices = vec![device(LABEL, None)];
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    for name in networks.map(|name| name.to_string()) {
        if name != LABEL && name.chars().all(plain) {
            devices.push(device(&name, Some(&name)));
        }
    }
    // Every engine with CDI supports this version.
    text(&json!({ "cdiVersion": "0.3.0", "kind": "netpipe/net", "devices": devices }))
}

pub(super) fn podman(program: &Path, options: &[String]) -> Result<String> {
    text(&json!({
        "version": "1.0.0",
        "hook": hook(program, None, options),
        "when": { "annotations": { "^netpipe\\.": ".*" } },
        "stages": ["createRuntime"],
    }))
}

fn text(value: &Value) -> Result<String> {
    let text = serde_json::to_string_pretty(value).or_failed(|| "cannot write JSON".into())?;
    Ok(text + "\n")
}

/// Updates or removes the link to the CDI file. A file for another root does not replace the link
/// to this host's.
pub(super) fn note(ctx: &Context, places: &Places) -> Result<()> {
    let cannot = || format!("cannot write `{}`", ctx.state_dir.join(NOTE).display());
    let note = ctx.state_dir.join(NOTE);
    let devices = std::path::absolute(places.devices()).or_failed(cannot)?;
    let is_noted = fs::read_link(&note).is_ok_and(|path| path == devices);
    match (devices.exists(), is_noted) {
        (true, true) | (false, false) => Ok(()),
        (false, true) => fs::remove_file(&note).or_failed(cannot),
        (true, false) if !places.is_host && note.exists() => Ok(()),
        (true, false) => {
            make_directory(&ctx.state_dir)?;
            let _ = fs::remove_file(&note);
            std::os::unix::fs::symlink(devices, &note).or_failed(cannot)
        }
    }
}

/// Updates the CDI file to the current networks, if this host has one.
pub fn refresh(ctx: &Context) {
    if let Err(error) = renew(ctx) {
        ctx.warn(format!(
            "the devices of containers are as before: {error}; see `netpipe setup`"
        ));
    }
}

/// Rewrites the CDI file, keeping its program and options.
fn renew(ctx: &Context) -> Result<()> {
    let Ok(path) = fs::read_link(ctx.state_dir.join(NOTE)) else {
        return Ok(());
    };
    // Without the lock, concurrent updates would lose each other's network.
    let _lock = lock::take(&ctx.state_dir, "devices", "all", &ctx.interrupt)?;
    let Some(before) = read(&path)? else {
        return Ok(());
    };
    let known: Value = serde_json::from_str(&before).unwrap_or_default();
    let hook = &known["devices"][0]["containerEdits"]["hooks"][0];
    let Some(program) = hook["path"].as_str() else {
        return Ok(());
    };
    let words = hook["args"].as_array().into_iter().flatten().skip(2);
    let options: Vec<String> = words
        .filter_map(|word| Some(word.as_str()?.to_owned()))
        .collect();
    let networks = ctx
        .registry()?
        .networks()?
        .into_iter()
        .map(|(name, _)| name);
    let now = cdi(Path::new(program), &options, networks)?;
    match now == before {
        true => Ok(()),
        false => replace(&path, &now),
    }
}
