//! Lets a command that runs in a Compose hook name a service instead of a container.
//!
//! A name is first looked up among the services of the hook's project.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::Context;
use netpipe_base::{Error, Result, command};
use netpipe_spec::{Target, join_with_commas};

pub type ContainerNamesByService = BTreeMap<String, Vec<String>>;

impl Context {
    #[must_use]
    pub fn with_compose_services(&self, services: ContainerNamesByService) -> Self {
        Self { services: Rc::new(services), ..self.clone() }
    }

    /// Returns the containers of the Compose service that `target` names, or `None` if it names no
    /// service.
    pub fn compose_service_containers(&self, target: &Target) -> Option<Vec<Target>> {
        let Target::Container(name) = target else {
            return None;
        };
        Some(self.services.get(name)?.iter().cloned().map(Target::Container).collect())
    }

    /// Resolves a Compose service to its only container. Any other target is returned unchanged.
    pub fn resolve_compose_service(&self, target: &Target) -> Result<Target> {
        match self.compose_service_containers(target).as_deref() {
            None => Ok(target.clone()),
            Some([only]) => Ok(only.clone()),
            Some([]) => Err(Error::not_found(format!("service `{target}` has no container"))
                .with_hint(format!("start it: {}", command!("docker compose up -d", target)))),
            Some(several) => {
                Err(Error::usage(format!("service `{target}` has several containers"))
                    .with_hint(format!("specify one of them: {}", join_with_commas(several))))
            }
        }
    }
}
