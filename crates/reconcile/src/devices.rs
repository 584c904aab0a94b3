//! The file of CDI devices, which has one device for each network, and the files of Podman's networks.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Topic, objects};
use netpipe_attach::check::Checker;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::setup::devices;

struct Devices(PathBuf);

pub(super) fn all(ctx: &Context) -> Objects {
    objects(devices::path(ctx).map(|path| Ok(Devices(path))))
}

impl Object for Devices {
    fn label(&self) -> String {
        format!("devices {}", self.0.display())
    }

    fn fields(&self) -> Value {
        json!({ "devices": self.0 })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let line = devices::outdated(checker.ctx, &self.0)?.map(|_| match self.0.exists() {
            true => "the file does not have the devices of this host's networks",
            false => "the file is missing",
        });
        let of_podman = devices::outdated_for_podman(checker.ctx)?.into_iter();
        let of_podman = of_podman.map(|path| match path.exists() {
            true => format!("Podman's network `{}` is outdated", path.display()),
            false => format!("Podman's network `{}` is missing", path.display()),
        });
        let lines = line.map(String::from).into_iter().chain(of_podman);
        Ok(Diff::of(lines.collect()))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        devices::renew(ctx)
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        devices::lock(ctx).map(drop)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let of_podman = devices::podman_of(ctx).and_then(|podman| podman.wanted(ctx).ok());
        let files = of_podman.unwrap_or_default().into_keys();
        files.chain([self.0.clone()]).map(Topic::File).collect()
    }

    fn name(&self) -> Option<String> {
        Some("devices".into())
    }
}
