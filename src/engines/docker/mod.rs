//! Docker's plugin protocols: the network driver and the IPAM driver.

mod address_space;
pub mod addresses;
pub mod dns;
mod gateway;
pub mod holder;
mod ifname;
mod ipam;
pub mod kept;
pub mod links;
mod moved;
mod network;
mod new_network;
mod options;
mod ports;
pub mod reboot;
mod served;
pub mod server;
mod way_out;

use std::time::Duration;

use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::one_line;
use crate::error::{Context as _, Result};
use crate::ops::Context;
use crate::ops::context::{Settings, silence};
use crate::sys::signal::Interrupt;

/// The pause between tries of failed work, and the number of tries: one day in all.
const AGAIN: Duration = Duration::from_secs(10);
const TRIES: u32 = 8640;

/// Answers a call. Docker expects a driver's errors with status 200.
pub fn answer(settings: &Settings, method: &str, body: &[u8]) -> (StatusCode, Value) {
    if method == "Plugin.Activate" {
        let all = ["NetworkDriver", "IpamDriver"];
        return (StatusCode::OK, json!({ "Implements": all }));
    }
    let (driver, name) = method.split_once('.').unwrap_or_default();
    let request = match body {
        [] if ["GetCapabilities", "GetDefaultAddressSpaces"].contains(&name) => json!({}),
        [] => {
            let why = "netpipe: Docker repeated a call without its text: try again";
            return (StatusCode::OK, refused(why));
        }
        _ => match serde_json::from_slice(body) {
            Ok(request) => request,
            Err(_) => return (StatusCode::BAD_REQUEST, refused("this is no JSON")),
        },
    };
    let answer = match driver {
        "IpamDriver" => ipam::answer(settings, name, request),
        "NetworkDriver" => network::answer(settings, name, request),
        _ => Ok(None),
    };
    match answer {
        Ok(Some(answer)) => (StatusCode::OK, answer),
        Ok(None) => (StatusCode::NOT_FOUND, refused("netpipe has no such method")),
        Err(error) => (
            StatusCode::OK,
            refused(&format!("netpipe: {}", one_line(&error))),
        ),
    }
}

/// An error for both drivers, which differ in the name of the field.
pub fn refused(why: &str) -> Value {
    json!({ "Err": why, "Error": why })
}

/// Keeps the addresses of the last boot, and removes networks that an earlier agent was making or
/// removing when it was killed.
pub fn recover(settings: &Settings) {
    // A failure is tried again below, and by Docker's first request for an address.
    let _ = on_records(settings, |ctx| {
        ctx.patience = Some(silence::AT_BOOT);
        reboot::keep_addresses(ctx)
    });
    let is_shared = settings
        .context(Interrupt::default())
        .is_ok_and(|ctx| ctx.is_remote());
    let settings = settings.clone();
    let work = move || {
        let tidy = |ctx: &mut Context| {
            links::lock(ctx).map(drop)?;
            reboot::keep_addresses(ctx)
        };
        if on_store(&settings, tidy).is_err() {
            again_later(&settings, tidy);
        }
    };
    // A shared store may be silent, and Docker's calls must not wait for it.
    match is_shared {
        true => drop(std::thread::spawn(work)),
        false => work(),
    }
}

/// Does work that needs the store itself, and keeps the copy current.
fn on_store<T>(settings: &Settings, work: impl FnOnce(&mut Context) -> Result<T>) -> Result<T> {
    let mut ctx = settings.context(Interrupt::default())?;
    let answer = work(&mut ctx);
    ctx.keep_copy(&answer);
    for warning in ctx.warnings() {
        tracing::warn!(%warning, "for Docker");
    }
    answer
}

/// Does work for a container, which the copy is enough for while a shared store is away.
fn on_records<T>(settings: &Settings, work: impl FnOnce(&mut Context) -> Result<T>) -> Result<T> {
    on_store(settings, |ctx| {
        ctx.works_alone = true;
        work(ctx)
    })
}

/// Retries in the background. Docker only logs that a removal failed, and never asks again.
fn again_later(settings: &Settings, work: impl Fn(&mut Context) -> Result<()> + Send + 'static) {
    let settings = settings.clone();
    std::thread::spawn(move || {
        for _ in 0..TRIES {
            std::thread::sleep(AGAIN);
            if on_store(&settings, &work).is_ok() {
                return;
            }
        }
    });
}

fn read<T: DeserializeOwned>(request: Value) -> Result<T> {
    serde_json::from_value(request).or_failed(|| "this is no request of Docker's".into())
}

#[cfg(test)]
mod properties;
