//! The names under which targets are recorded.

use super::Context;
use crate::error::{Error, Result};
use crate::registry::record::{AttachmentRecord, Owner};
use crate::resolve::Place;
use crate::resolve::place::canonical;
use crate::spec::{IfName, Target};

impl Context {
    /// The name under which a target is recorded: its own, or that of the container with this id,
    /// id prefix or new name. The target need not exist any more.
    pub fn recorded(&self, target: &Target) -> Result<Target> {
        let Target::Container(text) = target else {
            return Ok(canonical(target));
        };
        if self.registry()?.knows(target)? {
            return Ok(target.clone());
        }
        if text.len() >= 4
            && let Some(found) = self.recorded_id(text)?
        {
            return Ok(found);
        }
        let known = self
            .engine()
            .and_then(|mut engine| engine.container(text, &self.interrupt));
        Ok(match known {
            Ok(container) => self.recorded_id(&container.id)?,
            Err(_) => None,
        }
        .unwrap_or_else(|| target.clone()))
    }

    pub fn recorded_place(&self, place: &Place) -> Result<Target> {
        let unnamed = || Ok::<_, Error>(!self.registry()?.knows(&place.target)?);
        Ok(match &place.container {
            Some(id) if unnamed()? => self.recorded_id(id)?,
            _ => None,
        }
        .unwrap_or_else(|| place.target.clone()))
    }

    /// The name under which the container of that id or id prefix is recorded.
    fn recorded_id(&self, prefix: &str) -> Result<Option<Target>> {
        let mut found: Option<AttachmentRecord> = None;
        for record in self.registry()?.attachments_naming(&[prefix])? {
            let id = record.container.as_ref();
            if !id.is_some_and(|id| id.starts_with(prefix)) {
                continue;
            }
            let other = found.as_ref();
            if other.is_some_and(|other| other.container != record.container) {
                return Err(Error::usage(format!(
                    "`{prefix}` matches the ids of several containers"
                ))
                .hint("give a longer prefix, or a name"));
            }
            found = Some(record);
        }
        Ok(found.map(|record| record.owner.target))
    }

    /// The record owner for a target's interface on this host.
    pub fn owner(&self, target: &Target, ifname: &IfName) -> Owner {
        Owner {
            host: self.host.clone(),
            target: target.clone(),
            ifname: ifname.clone(),
        }
    }
}
