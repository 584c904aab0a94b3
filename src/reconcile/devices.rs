//! The file of CDI devices, which has one device for each network.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::object::{Diff, Object, Objects, Topic, objects};
use crate::error::Result;
use crate::ops::Context;
use crate::ops::attachment::check::Checker;
use crate::ops::setup::devices;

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
        Ok(Diff::of(Vec::from_iter(line.map(Into::into))))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        devices::renew(ctx)
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        devices::lock(ctx).map(drop)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        vec![Topic::File(self.0.clone())]
    }

    fn name(&self) -> Option<String> {
        Some("devices".into())
    }
}
